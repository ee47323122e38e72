apiVersion: v2
name: flotte
description: A clustered MQTT broker for fleets of devices
type: application
version: 0.6.0
appVersion: "0.6.0"
keywords:
  - mqtt
  - broker
annotations:
  licenses: Apache-2.0 OR MIT
