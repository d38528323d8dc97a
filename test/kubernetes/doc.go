// Package kubernetes tests the Helm chart, the CSI driver and docs/operating/kubernetes.md on a real cluster of
// three nodes, which run.sh starts. Run it with make test-kubernetes.
package kubernetes
