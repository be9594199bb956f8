"""Single sign-on with OpenID Connect.

``provider`` speaks the protocol, and is the only module that needs the extra ``sso``.
``accounts`` maps an identity to a user, and ``rechecks`` keeps asking the provider whether that
user still has access. ``operations.sign_in`` takes a browser through the code flow.

No process keeps state between requests, so any replica can serve any step.
"""
