# Install in /etc/grafana/provisioning/dashboards/. The directory below holds evenkeel.json.
apiVersion: 1
providers:
  - name: evenkeel
    type: file
    allowUiUpdates: false
    updateIntervalSeconds: 30
    options:
      path: /var/lib/grafana/dashboards/evenkeel
