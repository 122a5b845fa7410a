apiVersion: v2
name: evenkeel
description: A replicated key-value store that keeps its leaders balanced
type: application
version: 0.9.0
appVersion: "0.9.0"
# From this version on, the pods of a StatefulSet have their ordinal as a label.
kubeVersion: ">=1.28.0-0"
