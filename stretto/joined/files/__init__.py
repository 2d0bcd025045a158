"""Lists and copies the folder of ``--output``, for other machines, the backup and the result."""
