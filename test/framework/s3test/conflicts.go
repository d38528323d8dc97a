package s3test

import (
	"io"
	"net/http"
	"strconv"
)

// This file has the ways in which services answer writers that compete for a key. No service has them all,
// but the fake always does, so that every test meets them.

// overtake records a write or delete of a key in the key's open uploads. S3 refuses to complete those under
// any condition, even one that holds, and the writer must begin another upload. See the SDK's comments on
// CompleteMultipartUploadInput.IfMatch. overtake requires m.changing.
func (m *Memory) overtake(key string) {
	for _, u := range m.uploads {
		if u.key == key {
			u.overtaken = true
		}
	}
}

// refuseCondition answers a write whose condition does not hold. Like MinIO, it then closes the connection
// without announcing that, so the client may already have sent its next request there
// (https://github.com/minio/minio/issues/21633).
func refuseCondition(w http.ResponseWriter) {
	const body = "<Error><Code>PreconditionFailed</Code><Message>Precondition Failed</Message></Error>"
	w.Header().Set("Content-Type", "application/xml")
	w.Header().Set("Content-Length", strconv.Itoa(len(body)))
	w.Header().Set("X-Amz-Request-Id", "1")
	w.WriteHeader(http.StatusPreconditionFailed)
	_, _ = io.WriteString(w, body)
	// Package http does not send what exceeds the length, but it ends the connection.
	_, _ = io.WriteString(w, body)
}
