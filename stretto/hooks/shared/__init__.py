"""What the hooks share with the rest of Stretto. It is here because the hooks import nothing from there."""
