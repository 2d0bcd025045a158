"""Changes the strategy during the training, at the request of the script or of ``strategy="auto"``."""
