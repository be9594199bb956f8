"""The cloud's processes: control plane and console in one, and the supervisor of them all."""
