package origin

import (
	"crypto/rand"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"
)

// A direct write is one that a client sends to the origin itself, without a cluster. Its ID joins
// directPrefix, a random writer ID that identifies the process, and the write time in Unix
// nanoseconds. A multipart upload needs its ID when it begins, which may be long before it is
// committed, so its ID also has StartSuffix. The writer ID may end in a span (writespan.go).
const (
	directPrefix = "direct-"
	StartSuffix  = "-start"
)

var directWriter struct {
	sync.Mutex
	id       string
	lastTime int64
}

// NewDirectWriteID returns the [Write.ID] for a direct write. The write times of one process
// increase strictly, even if its clock is set back.
func NewDirectWriteID() string { return newDirectWriteID("") }

// newDirectWriteID is like NewDirectWriteID for a write with an encoded span, which may be empty.
func newDirectWriteID(span string) string {
	w := &directWriter
	w.Lock()
	defer w.Unlock()
	if w.id == "" {
		w.id = rand.Text()
	}
	w.lastTime = max(w.lastTime+1, time.Now().UnixNano())
	return fmt.Sprintf("%s%s%s-%d", directPrefix, w.id, span, w.lastTime)
}

// DirectWriteTime returns the write time in a result of [NewDirectWriteID], by the writer's clock.
// It reports false for any other ID.
func DirectWriteTime(writeID string) (time.Time, bool) {
	fields, isDirect := strings.CutPrefix(writeID, directPrefix)
	_, digits, _ := strings.Cut(strings.TrimSuffix(fields, StartSuffix), "-")
	nanos, err := strconv.ParseInt(digits, 10, 64)
	if !isDirect || err != nil {
		return time.Time{}, false
	}
	return time.Unix(0, nanos), true
}

// A ClusterWriteID is the [Write.ID] of a write that a cluster has uploaded.
type ClusterWriteID struct {
	// Tag is unique to the key, its namespace and the clusters that descend from one another.
	Tag []byte
	// Generation and Version order the writes of those clusters.
	Generation, Version uint64
	// UnixMs is when the cluster accepted the write. It is needed to make the ID unique: if a cluster
	// that saves no state in a bucket is recovered twice, both new clusters get the same generation,
	// and can assign the same versions.
	UnixMs int64
}

const clusterWriteIDFormat = "%x-%d-%d-%d"

// String returns the ID in the form that is stored with an object.
func (id ClusterWriteID) String() string {
	return fmt.Sprintf(clusterWriteIDFormat, id.Tag, id.Generation, id.Version, id.UnixMs)
}

// ParseClusterWriteID parses a result of [ClusterWriteID.String]. It reports false for any other ID.
func ParseClusterWriteID(writeID string) (ClusterWriteID, bool) {
	var id ClusterWriteID
	_, err := fmt.Sscanf(writeID, clusterWriteIDFormat, &id.Tag, &id.Generation, &id.Version, &id.UnixMs)
	if err != nil {
		return ClusterWriteID{}, false
	}
	return id, true
}

// WriteTime returns the time in either kind of write ID, by its writer's clock. It returns the zero
// time for the empty ID of another program's object.
func WriteTime(writeID string) time.Time {
	if id, ok := ParseClusterWriteID(writeID); ok {
		return time.UnixMilli(id.UnixMs)
	}
	written, _ := DirectWriteTime(writeID)
	return written
}
