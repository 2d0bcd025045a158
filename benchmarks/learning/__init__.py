"""What unchanged scripts learn under ``stretto join``, beside what they learn alone."""
