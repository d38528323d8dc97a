apiVersion: v2
name: kvd
description: Replicated key-value store and dataset cache with one-sided RDMA reads
home: https://github.com/kvd-io/kvd
version: 0.4.0
kubeVersion: ">=1.29.0-0"
