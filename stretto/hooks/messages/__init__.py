"""What a rank and its machine process send each other."""
