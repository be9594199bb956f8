"""The typed client of the control plane's API.

``routes`` builds each request and names its response model, and ``parsing`` reads the response.
Neither does IO: commands send a request over HTTPS (``operator.transport``), and the console sends
it within the server's process (``console.client``).

It may import ``schemas`` and the layers below.
"""
