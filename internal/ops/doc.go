// Package ops has no code. Its subpackages implement what operators do with a cluster: starting one
// on a single machine, testing a host, measuring speed, judging and showing health, draining a node,
// and backups.
package ops
