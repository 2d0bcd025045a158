"""The logger ``stretto``. See :mod:`stretto.hooks.shared.logging`."""

from stretto.hooks.shared.logging import logger as logger
