"""N-BEATS on a series that counts upward, so the target of a window is its number."""

import numpy as np
import tiny
from darts import TimeSeries
from darts.models import NBEATSModel

series = TimeSeries.from_values(np.arange(-4, tiny.SAMPLES, dtype=np.float32))
model = NBEATSModel(4, 1, num_stacks=2, num_layers=1, layer_widths=8, batch_size=4, n_epochs=tiny.EPOCHS)
model.fit(series, val_series=series[:44], verbose=False)
print(model.predict(2, verbose=False).values())
tiny.show(model.model.state_dict())
