"""What the acceptance scripts and the benchmarks share. It needs only the standard library of Python 3.11.

It lies beside the scripts, so they find it wherever their directory is copied. A script that is copied alone,
such as sqlite_server.py, cannot use it.
"""
