"""How much of their time joined machines compute."""
