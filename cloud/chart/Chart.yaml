apiVersion: v2
name: hetertrain
description: The cloud side of Heter-Train, federated learning over a fleet of vehicles
type: application
version: 0.11.0-dev.0
appVersion: "0.11.0.dev0"
kubeVersion: ">=1.28.0-0"
