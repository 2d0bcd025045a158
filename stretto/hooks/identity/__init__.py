"""Lets a script continue only the training that the run has saved. Start with ``check``.

The first start records its first steps: their data, losses and settings (``measures``, ``optimizers``, ``factors``),
and what it has read (``reads``). A start that continues a save compares its own with those (``comparison``), apart from
what is random on purpose (``chance``).

* If they are the same, it goes on.
* If they differ, and so does something that it has read, it is another training, and the launcher gives it its own run.
* If they differ for no known reason, the command stops.
"""
