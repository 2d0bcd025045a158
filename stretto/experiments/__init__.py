"""The measurements behind ``stretto bench``. Training scripts do not need them."""
