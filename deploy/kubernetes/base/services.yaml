# The Service for clients. Any node can serve any client. Only ready nodes get connections.
apiVersion: v1
kind: Service
metadata:
  name: flotte
  labels:
    app.kubernetes.io/name: flotte
    app.kubernetes.io/part-of: flotte
spec:
  selector:
    app.kubernetes.io/name: flotte
  ports:
    - name: mqtt
      port: 1883
      targetPort: mqtt
      protocol: TCP
      appProtocol: mqtt
---
# Gives every node its stable name, flotte-0.flotte-headless and so on.
apiVersion: v1
kind: Service
metadata:
  name: flotte-headless
  labels:
    app.kubernetes.io/name: flotte
    app.kubernetes.io/part-of: flotte
spec:
  clusterIP: None
  # A node becomes ready only after it finds the others, so their names must resolve before they are ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: flotte
  ports:
    - name: cluster
      port: 7883
      targetPort: cluster
      protocol: TCP
    - name: admin
      port: 8080
      targetPort: admin
      protocol: TCP
