"""What an ``Agent`` is put together from.

``parts`` has the list of its parts, and ``drivers`` builds its driver. The other modules are pieces
that need an ``AgentContext``, because they join several of the packages below. A part that needs
no context belongs to the package of its subject. Only ``agent`` imports this package, which may
import all of the vehicle except ``agent``, ``commands`` and ``cli``.

It may import ``dry_run``, ``private``, ``queries`` and the layers below.
"""
