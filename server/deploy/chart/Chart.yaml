apiVersion: v2
name: strandline
description: A persistent, replicated key-value server for Redis clients
version: 0.2.0
appVersion: 0.2.0
