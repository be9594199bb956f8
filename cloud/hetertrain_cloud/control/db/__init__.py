"""The control plane's database: connections, schema and migrations, audit trail, input checks.

It may import nothing else of ``hetertrain_cloud.control``.
"""
