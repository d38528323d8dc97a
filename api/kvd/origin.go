package kvd

import "time"

// RevisionInfo describes a revision.
type RevisionInfo struct {
	ID      string    `json:"id"`
	Tags    []string  `json:"tags"`
	Prefix  string    `json:"prefix"` // relative to the Client's URL
	Created time.Time `json:"created"`
	Objects int64     `json:"objects"`
	Bytes   int64     `json:"bytes"`
	// IndexBytes is the size of one replica of the revision's index, which it may share with others.
	IndexBytes int64 `json:"index_bytes"`
}

// Change is a difference between two revisions. Old is nil if the object was added, and New is nil
// if it was removed.
type Change struct {
	Key      []byte
	Old, New *Item
}

// Job is the state of a task that a node performs for a cache namespace. A job continues if its
// client goes away, and another node takes it over if its node fails. Ending the context of the call
// that started it therefore only stops the wait; see Client.CancelJob.
type Job struct {
	ID       string    `json:"id"`
	Kind     string    `json:"kind"` // list, warm, measure or find
	Prefix   string    `json:"prefix"`
	Node     uint64    `json:"node"`
	Started  time.Time `json:"started"`
	Finished time.Time `json:"finished,omitzero"` // zero while the job is running
	Err      error     `json:"-"`
	// Revision is the ID of the revision of Prefix that the job has listed, warmed or looked for.
	Revision string `json:"revision"`

	// Objects and Bytes count what has been listed or warmed so far.
	Objects int64 `json:"objects"`
	Bytes   int64 `json:"bytes"`
	// Skipped counts the origin's names that are not valid keys, and SkippedExample explains one.
	Skipped        int64  `json:"skipped"`
	SkippedExample string `json:"skipped_example,omitempty"`

	// PendingUploads counts the writes and deletes that must reach the origin before a warm-up lists it.
	PendingUploads int64 `json:"pending_uploads,omitempty"`

	// The remaining fields describe a warm-up. While it lists the origin, only TotalObjects is set.
	TotalObjects int64 `json:"total_objects"`
	TotalBytes   int64 `json:"total_bytes"`
	Failed       int64 `json:"failed"`        // objects that could not be fetched
	FetchedBytes int64 `json:"fetched_bytes"` // the part of Bytes that was not cached already
	CachedBytes  int64 `json:"cached_bytes"`  // the part of TotalBytes that was cached at the end
}

// WarmOptions configures Client.Warm.
type WarmOptions struct {
	// BytesPerSecond limits the average rate at which the cluster reads the origin. Zero is unlimited.
	BytesPerSecond int64
	// MeasureOnly fetches nothing and only reports Job.CachedBytes.
	MeasureOnly bool
	// Progress, if set, is called several times per second and never concurrently. It must not block.
	Progress func(Job)
}

// A Timeline identifies the history of a namespace that Client.WritesBack, as of when a Client was
// opened. It is an opaque ASCII string of at most [MaxTimelineSize] bytes.
//
// A job must not go on after acknowledged writes were lost, because it would mark a checkpoint as complete
// that lacks files. The cluster therefore fences every Client that was opened before a rollback discarded a
// key under its URL, its namespace was dropped, or its cluster was replaced, whether or not it has written
// anything: its changes fail with [ErrFenced] from then on. A replacement fences nobody if every cluster since
// the Client was opened has stopped cleanly, with everything uploaded.
type Timeline string

// MaxTimelineSize is the length in bytes of the longest [Timeline].
const MaxTimelineSize = 128

// Backlog describes writes and deletes that the origin does not have yet.
type Backlog struct {
	Changes    int64         `json:"changes"`               // the number of writes and deletes
	Bytes      int64         `json:"bytes"`                 // their size
	SentBytes  int64         `json:"sent_bytes"`            // the part of Bytes sent ahead as parts of large values
	Age        time.Duration `json:"age_ns"`                // of the oldest
	Limit      int64         `json:"limit_bytes"`           // the namespace's dirty limit, in bytes
	BlockedKey string        `json:"blocked_key,omitempty"` // the key of the oldest change that is failing
	Err        error         `json:"-"`                     // why it fails, or nil
	Loss       error         `json:"-"`                     // an [ErrPossibleLoss] that has not been acknowledged, or nil

	// The next two describe the namespace's whole life.
	Replaced     int64  `json:"replaced_objects"`            // other programs' objects that it overwrote or deleted
	LastReplaced string `json:"last_replaced_key,omitempty"` // the key of the latest
}
