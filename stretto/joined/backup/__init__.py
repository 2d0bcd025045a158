"""The *backup* of a joined run: the leader's saved state and output folder, in a place that outlives the hosts.

``joined/hosts/home_backup.py`` keeps it on the user's machine, and ``joined/machine/backup.py`` in a bucket.
"""
