// Package frontend has no code. Its subpackages offer the Go SDK to other programs: agent to Python,
// mount as a file system, and s3gateway as an S3 endpoint. They share local, which serves a host
// without a cluster, and revisionfile.
package frontend
