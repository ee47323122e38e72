{{- define "flotte.servicePort" -}}
- name: {{ quote .key }}
  port: {{ int .servicePort }}
  targetPort: {{ quote .name }}
  protocol: {{ ternary "UDP" "TCP" .isSn }}
  {{- if eq .protocol "mqtt" }}
  appProtocol: mqtt
  {{- end }}
{{- end }}
{{- $plan := include "flotte.plan" . | fromJson -}}
# The Service for clients. Any node can serve any client. Only ready nodes get connections.
apiVersion: v1
kind: Service
metadata:
  {{- include "flotte.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "flotte.selector" . | nindent 4 }}
  ports:
    {{- range $plan.listeners }}
    {{- if not .isProxied }}
    {{- include "flotte.servicePort" . | nindent 4 }}
    {{- end }}
    {{- end }}
---
# Gives every node its stable name.
apiVersion: v1
kind: Service
metadata:
  {{- include "flotte.metadata" (list . "-headless") | nindent 2 }}
spec:
  clusterIP: None
  # A node becomes ready only after it finds the others, so their names must resolve before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "flotte.selector" . | nindent 4 }}
  ports:
    - name: cluster
      port: 7883
      targetPort: cluster
      protocol: TCP
    - name: admin
      port: 8080
      targetPort: admin
      protocol: TCP
{{- with .Values.loadBalancer }}
{{- if .enabled }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "flotte.metadata" (list $ "-lb") | nindent 2 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: LoadBalancer
  externalTrafficPolicy: {{ .externalTrafficPolicy }}
  {{- with .className }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- with .sourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "flotte.selector" $ | nindent 4 }}
  ports:
    {{- range $plan.listeners }}
    {{- if .isBalanced }}
    {{- include "flotte.servicePort" . | nindent 4 }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- if $plan.gateways }}
{{- with $plan.snService }}
---
# MQTT-SN has a Service of its own: it needs affinity, and not every load balancer takes TCP and UDP together.
apiVersion: v1
kind: Service
metadata:
  {{- include "flotte.metadata" (list $ "-sn") | nindent 2 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .type }}
  {{- if ne .type "ClusterIP" }}
  externalTrafficPolicy: {{ .externalTrafficPolicy }}
  {{- end }}
  {{- with .className }}
  loadBalancerClass: {{ quote . }}
  {{- end }}
  {{- with .sourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- if .affinitySeconds }}
  # A client belongs to the node that took its CONNECT, also when it wakes at another port.
  sessionAffinity: ClientIP
  sessionAffinityConfig:
    clientIP:
      timeoutSeconds: {{ int .affinitySeconds }}
  {{- else }}
  sessionAffinity: None
  {{- end }}
  selector:
    {{- include "flotte.selector" $ | nindent 4 }}
  ports:
    {{- range $plan.gateways }}
    {{- include "flotte.servicePort" . | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
