"""Create and complete the NATS credentials, and generate the server's user table.

Permissions are derived from the table of routes and are never written here. Start with `store`, which describes the key
directory.
"""
