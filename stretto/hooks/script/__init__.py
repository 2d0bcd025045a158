"""The part of ``stretto join`` that runs inside the script's processes. It has no agent, and uses no network."""
