"""Keys, certificates, enrolment and renewal, and the HTTPS client of the control plane.

It may import ``storage`` and the layers below.
"""
