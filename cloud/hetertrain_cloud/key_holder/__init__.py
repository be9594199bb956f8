"""The key holder: the party that removes the masks from a batch's sum, once, and adds the noise.

``holder.KeyHolder`` does that in this process, ``service`` offers it over HTTPS, and
``client.KeyHolderClient`` reaches that service. Both have the ``interface``.

It may import ``decisions`` and ``http_server``.
"""
