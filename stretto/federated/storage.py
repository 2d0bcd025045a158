"""Saves the state of a federated training after each round, so that a new server continues with the next one."""

from __future__ import annotations

import json
import math
import secrets
import time

import msgspec

from stretto.checkpoint import CheckpointStorage, unflatten
from stretto.checkpoint.manifest import create_part
from stretto.checkpoint.naming import create_run_name
from stretto.checkpoint.state_tree import flatten
from stretto.core.decoding import decode_json
from stretto.core.logging import logger
from stretto.errors import DataError
from stretto.federated.history import Round
from stretto.federated.layout import Layout
from stretto.federated.ledger import Ledger
from stretto.federated.rounds import Federation


class FederationStorage:
    """The checkpoints of one training.

    Args:
        place: a folder, or a URL that fsspec supports.

    Attributes:
        ledger: what was spent of privacy, also in rounds that no checkpoint has.

    Raises:
        DataError: nothing can be written there, or what is there is damaged.
    """

    def __init__(self, place: str) -> None:
        self._found = CheckpointStorage(place).latest()
        newest = self._found.name.run if self._found is not None else ""
        run = create_run_name(time.time(), secrets.randbits(32), after=newest, continues=newest)
        self._storage = CheckpointStorage(place, run=run)
        self._storage.check_writable(0)
        self._storage.record_origin(self._found.name if self._found is not None else None)
        self.ledger = Ledger(self._storage.file_system)

    def load(self, federation: Federation, now: float) -> None:
        """Load the newest checkpoint, if there is one."""
        if self._found is None:
            return
        state = unflatten(*self._storage.shared(self._found))
        if not isinstance(state, dict) or "federation" not in state:
            raise DataError(
                f"{self._storage.file_system} has checkpoints of another kind of run: choose another checkpoint "
                "directory"
            )
        layout = decode_json(state["layout"], Layout)
        history = _decode_history(state["history"])
        federation.load(state["federation"], layout, history, now)
        logger.info(
            "continues after round %d of %d (checkpoint in %s)",
            len(history),
            federation.rounds,
            self._storage.file_system,
        )
        if len(history) > federation.rounds:
            logger.warning("the result has the weights of round %d, not of round %d", len(history), federation.rounds)

    def save(self, federation: Federation) -> None:
        """Save the present state. If that fails, training goes on, and a message says so."""
        tree = {
            "federation": federation.state(),
            "layout": msgspec.json.encode(federation.model.layout).decode(),
            "history": json.dumps(msgspec.to_builtins(federation.history)),  # (msgspec would write NaN as null)
        }
        try:
            self._storage.write(create_part(len(federation.history), 0, 1, shared=flatten(tree), own=flatten({})))
        except DataError as e:
            logger.warning("round %d is not saved, and the next one will be tried: %s", len(federation.history), e)
        else:
            self._prune()

    def _prune(self) -> None:
        try:
            self._storage.prune()
        except DataError as e:
            logger.warning("old checkpoints take more space than they need: %s", e)


def _decode_history(text: str) -> list[Round]:
    rounds = json.loads(text)
    for result in rounds:  # (former versions wrote null for a result that is not finite)
        result["test"] = {name: math.nan if value is None else value for name, value in result["test"].items()}
    return msgspec.convert(rounds, list[Round])
