"""Sets up the exchange of the objects that ``agent.prepare()`` is given."""
