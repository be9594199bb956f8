"""Single sign-on with OpenID Connect.

``provider`` speaks the protocol, and is the only module that needs the extra ``sso``. ``sign_in``
takes a browser through the code flow, ``accounts`` maps the resulting identity to a user, and
``rechecks`` keeps asking the provider whether that user still has access.

No process keeps state between requests, so any replica can serve any step.

It may import what ``access`` may.
"""
