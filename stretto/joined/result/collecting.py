"""Brings the result of a run on hosts home, from whichever host has it. The run is open until then."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from stretto.errors import DataError
from stretto.joined.backup.lost_files import restore_lost
from stretto.joined.backup.store import BackupStore
from stretto.joined.files.output_files import describe_archive, in_both, list_files, name_some
from stretto.joined.files.output_folder import Copy
from stretto.joined.launcher import launch_of, say
from stretto.joined.result.calls import Hosts
from stretto.joined.result.places import check_place, folder_of
from stretto.joined.result.records import Ticket, load_ticket, save_ticket
from stretto.joined.result.remote import Offer
from stretto.launch.hosts.run import Run
from stretto.launch.hosts.run_folder import RunFolder, known_runs
from stretto.launch.hosts.ssh import HostError, is_here

_SMALL_BYTES: Final = 100_000_000
"""Final weights up to this size always come home, since a long log could pass for so small a model."""


def is_open(run: Run) -> bool:
    """Return whether this machine has started a run on hosts, and may yet get a result of it."""
    return RunFolder(run.name, None).is_open and not _was_stopped_early(run)


def _was_stopped_early(run: Run) -> bool:
    return run.outcome is not None and run.outcome.kind == "stopped" and not run.succeeded


def collect(run: Run, command: str | None, destination: Path | None = None, *, is_last: bool = False) -> bool:
    """Fetch the result of a run, or say why it stays on the hosts. Return whether the run has a final model.

    Args:
        command: the ssh command.
        destination: by default, the folder that was named when the run began.
        is_last: whether no other run starts on these hosts now, so that the user may want to release them.

    Raises:
        DataError: the result has not come.
    """
    if run.outcome is None or _was_stopped_early(run):
        mention_unfetched(run)
        return False
    with _taking_turns(RunFolder(run.name, None)):
        ticket = load_ticket(run.name)
        if _is_home(ticket) and destination in (None, Path(ticket.destination)):
            say(f"the result of {run.display_name} is in {ticket.destination}{_offer_release(run) * is_last}")
            return True
        collector = _Collector(Hosts(run, command), destination, is_last=is_last)
        has_model = collector.collect()
        if collector.is_complete:
            for name in (run.name, *run.job.resumes):
                RunFolder(name, None).remove_backup()
        return has_model


@contextmanager
def _taking_turns(place: RunFolder) -> Iterator[None]:
    """All terminals that follow a run see its end at once. Their copies would write the same files."""
    with ExitStack() as stack:
        with suppress(OSError):  # (a state folder that cannot be written must not keep the result away)
            if stack.enter_context(place.lock("fetch")) is None:
                say("another terminal is fetching the result; waiting for it")
                stack.enter_context(place.lock("fetch", waits=True))
        yield


def _is_home(ticket: Ticket) -> bool:
    if not (ticket.is_whole and ticket.fetched):
        return False
    return in_both(ticket.fetched, list_files(Path(ticket.destination))) == ticket.fetched.keys()


def give_up(run: Run) -> None:
    """Close a run without its result."""
    RunFolder(run.name, None).is_open = False
    say(f"this machine no longer waits for the result of {run.display_name}. Nothing was stopped or deleted")


def mention_unfetched(run: Run) -> None:
    """Say how the user gets the ``--output`` of a run that has no result."""
    if not (output := launch_of(run).output) or (run.outcome is not None and run.outcome.is_before_training):
        return
    if run.outcome is None:
        say(f"--output stays on the hosts. Once the run has finished, fetch it with: stretto attach {run.display_name}")
    else:
        say(
            f"--output was not fetched. If you need what is in {output}, copy it from the hosts before you release them"
        )


def describe_whereabouts(run: Run) -> str:
    """Return whether this machine has the ``--output`` of a finished run; empty if it expects none."""
    ticket = load_ticket(run.name)
    if run.is_invited or run.outcome is None or run.outcome.kind != "finished" or not ticket.destination:
        return ""
    if ticket.fetched is None:
        return (
            f"the result is not on this machine; before you release the hosts, run: stretto attach {run.display_name}"
        )
    remark = "" if ticket.is_whole else f", but it is not whole; see stretto attach {run.display_name}"
    return f"the result was fetched to {ticket.destination}{remark}"


def _find_open_runs(run: Run) -> list[Run]:
    names = {host.name for host in run.hosts}
    return [one for one in known_runs() if is_open(one) and any(host.name in names for host in one.hosts)]


def mention_open_runs(run: Run) -> None:
    """Say if the user still needs the hosts of a run that was collected."""
    for other in _find_open_runs(run):
        say(
            f"keep the hosts, since the result of {other.display_name} is not here. Run stretto attach "
            f"{other.display_name}, with --give-up if you do not need it"
        )


def _offer_release(run: Run) -> str:
    """Return a further sentence if the hosts have nothing that the user still needs."""
    if _find_open_runs(run) or not _is_home(load_ticket(run.name)):
        return ""
    is_host = any(is_here(run, index) for index in range(len(run.hosts)))
    return f". Now you can release the {'other hosts' if is_host else 'hosts'}"


class _Collector:
    """One attempt to fetch a result.

    Attributes:
        is_complete: whether the final model has come, and all files of the script that a backup could have.
    """

    def __init__(self, hosts: Hosts, destination: Path | None, *, is_last: bool) -> None:
        self.is_complete = False
        self._is_last = is_last
        self._hosts = hosts
        self._run = hosts.run
        self._destination = destination
        self._place = RunFolder(self._run.name, None)
        self._ticket = load_ticket(self._run.name)
        self._offers, self._problems = hosts.gather_offers()
        self._holdings = {index: offer.holding for index, offer in self._offers.items() if offer.holding}

    def collect(self) -> bool:
        assert self._run.outcome is not None
        if not self._holdings and self._run.outcome.kind != "finished":
            mention_unfetched(self._run)
            self._place.is_open &= bool(self._problems and self._run.succeeded)
            return False
        if launch_of(self._run).output:
            self._collect_output()
        else:
            self.is_complete = self._fetch_final_weights(is_needed=False)
            host = self._run.hosts[self._run.outcome.first_host or 0]
            say(
                f"without --output, the script's files stay in {host.folder} on {host.name}. {self._describe_weights()}"
            )
            self._place.is_open = False
        return True

    def _collect_output(self) -> None:
        destination = self._destination or self._choose_destination()
        check_place(destination, f"name another one: stretto attach {self._run.display_name} --fetch-to DIR")
        for index in self._find_sources():
            try:
                copy = self._hosts.fetch_folder(index, self._offers[index], destination)
            except HostError as e:
                self._problems[index] = str(e)
                say(f"the copy has failed. {e}")
            else:
                self._accept(index, copy, destination)
                return
        self._fetch_final_weights(is_needed=True)
        self._place.is_open &= bool(self._problems)
        raise DataError(self._describe_failure())

    def _choose_destination(self) -> Path:
        """An earlier result must not pass for that of a later run."""
        path = Path(self._ticket.destination or os.path.abspath(folder_of(launch_of(self._run), 0)))
        for later in (run for run in known_runs() if run.name > self._run.name):
            if load_ticket(later.name).destination == str(path):
                say(f"{path} belongs to {later.display_name} now, so this result gets a folder of its own")
                return path.with_name(f"{path.name}-{self._run.display_name}")
        return path

    def _find_sources(self) -> list[int]:
        """Return the hosts that have the files of the final model, the best one first."""
        found = [index for index, one in self._holdings.items() if one.has_model and self._offers[index].folder]
        return sorted(found, key=lambda index: (self._offers[index].lacking, not self._holdings[index].is_leader))

    def _accept(self, index: int, copy: Copy, destination: Path) -> None:
        holding = self._holdings[index]
        changed = self._offers[index].changed
        name = self._run.hosts[index].name
        absent = holding.expected - copy.names - copy.skipped.keys()
        is_exact = holding.is_saved and not (absent or copy.skipped or changed)
        files = {name: stamp for name, stamp in list_files(destination).items() if name in copy.names}
        save_ticket(self._run.name, replace(self._ticket, destination=str(destination), fetched=files, missing=absent))
        has_weights = self._fetch_final_weights(is_needed=not is_exact)
        save_ticket(self._run.name, replace(load_ticket(self._run.name), is_whole=is_exact))
        self._place.is_open &= bool(self._problems) and not (holding.is_saved or has_weights)
        self.is_complete = not (absent or changed) and (holding.is_saved or has_weights)
        self._add_from_backup(index, destination)
        if warning := describe_archive(destination):
            say(warning)
        say(f"fetched the result from {name}: {copy.summary}{_offer_release(self._run) * self._is_last}")
        if absent or copy.skipped:
            say(f"the copy lacks {name_some(dict.fromkeys(absent, f'not on {name}') | copy.skipped)}")
        if changed:
            say(f"these files have changed on {name} since the run ended: {name_some(changed)}")
        if not holding.is_saved:
            say(f"{destination} lacks the final model: the script has saved none there after its last exchange")
        if not is_exact:
            say(f"check that you have what you need before you release the hosts. {self._describe_weights()}")
        if absent or changed:
            raise DataError(f"{destination} has not all files of {self._run.display_name} as its script has left them")

    def _add_from_backup(self, index: int, destination: Path) -> None:
        try:
            restore_lost(BackupStore(self._place.backup), destination, index)
        except (OSError, DataError) as e:
            self.is_complete = False
            say(f"the backup stays in {self._place.backup}, since a former leader's files cannot be copied ({e})")

    def _fetch_final_weights(self, *, is_needed: bool) -> bool:
        """Return whether this machine has them afterward."""
        for index, offer in self._offers.items():
            weights = offer.weights
            if weights is None or not weights.is_final or self._place.final_weights.exists():
                continue
            if is_needed or weights.size <= _SMALL_BYTES:
                try:
                    self._hosts.fetch_weights(index, weights, self._place.final_weights)
                except HostError as e:
                    self._problems[index] = str(e)
                    say(f"the copy of the final weights has failed. {e}")
        return self._place.final_weights.exists()

    def _describe_weights(self) -> str:
        command = f"stretto weights FILE {self._run.display_name}"
        if self._place.final_weights.exists():
            return f"The final weights are on this machine; to keep them, run: {command}"
        if any(offer.weights for offer in self._offers.values()):
            return f"The trained weights are only on the hosts; to fetch them, run: {command}"
        return "No host that answers has the trained weights"

    def _describe_failure(self) -> str:
        reasons = {i: self._describe_lack(i, one) for i, one in self._offers.items()} | self._problems
        again = ""
        if self._problems:
            again = f"Keep the hosts, and try again: stretto attach {self._run.display_name}. "
            again += "If a host is gone for good, add --give-up. "
        listed = ". ".join(reasons[index] for index in sorted(reasons))
        return f"the result of {self._run.display_name} has not come. {listed}. {again}{self._describe_weights()}"

    def _describe_lack(self, index: int, offer: Offer) -> str:
        name = self._run.hosts[index].name
        if offer.holding is None:
            return f"{name} has no record of the final model"
        if offer.folder:
            return f"{name} has files in {offer.folder}, but not of the final model"
        return f"{name} has no files of this run in {offer.holding.folder}"
