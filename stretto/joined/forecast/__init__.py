"""What more machines would gain: times a few steps of a command, and asks the protocol what it would choose."""
