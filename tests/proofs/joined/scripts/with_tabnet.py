"""TabNet's defaults: it loads the weights of its best epoch at the end, and explains the training data."""

import tiny
from pytorch_tabnet.tab_model import TabNetClassifier

rows, labels = (tensor.numpy() for tensor in tiny.make_data(6 * 1024).tensors)
model = TabNetClassifier(cat_idxs=[0], cat_dims=[tiny.FIRST_SAMPLE + len(rows)])
model.fit(rows, labels, eval_set=[(rows[:40], labels[:40])], max_epochs=tiny.EPOCHS)
tiny.show(model.network.state_dict())
