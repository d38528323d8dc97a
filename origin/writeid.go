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
// committed, so its ID also has startSuffix.
const (
	directPrefix = "direct-"
	startSuffix  = "-start"
)

var directWriter struct {
	sync.Mutex
	id       string
	lastTime int64
}

// NewDirectWriteID returns the [Write.ID] for a direct write. The write times of one process
// increase strictly, even if its clock is set back.
func NewDirectWriteID() string {
	w := &directWriter
	w.Lock()
	defer w.Unlock()
	if w.id == "" {
		w.id = rand.Text()
	}
	w.lastTime = max(w.lastTime+1, time.Now().UnixNano())
	return fmt.Sprintf("%s%s-%d", directPrefix, w.id, w.lastTime)
}

// DirectWriteTime returns the write time in a result of [NewDirectWriteID], by the writer's clock.
// It reports false for any other ID.
func DirectWriteTime(writeID string) (time.Time, bool) {
	fields, isDirect := strings.CutPrefix(writeID, directPrefix)
	_, digits, _ := strings.Cut(strings.TrimSuffix(fields, startSuffix), "-")
	nanos, err := strconv.ParseInt(digits, 10, 64)
	if !isDirect || err != nil {
		return time.Time{}, false
	}
	return time.Unix(0, nanos), true
}

// HasStartTime reports whether the [DirectWriteTime] of an ID is the start of a multipart upload. Any
// other direct write takes its time when it is committed.
func HasStartTime(writeID string) bool {
	_, isDirect := DirectWriteTime(writeID)
	return isDirect && strings.HasSuffix(writeID, startSuffix)
}
