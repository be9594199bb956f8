"""The embedded broker's process, and the only one that loads its library. It is run as a script,
with the configuration file as its argument, and ends when its standard input closes.
"""

import logging
import os
import sys
import threading


def _exit_with_parent() -> None:
    sys.stdin.buffer.read()
    os._exit(0)


if __name__ == "__main__":
    from iotcore import Broker

    logging.getLogger("rumqttd").setLevel(logging.CRITICAL)  # It logs each packet as an error.
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    Broker(config_path=sys.argv[1]).run_forever()
