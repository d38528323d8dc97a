package kvd

import "time"

// RevisionInfo is the internal form of client.RevisionInfo.
type RevisionInfo struct {
	ID         string    `json:"id"`
	Tags       []string  `json:"tags"`
	Prefix     string    `json:"prefix"`
	Created    time.Time `json:"created"`
	Objects    int64     `json:"objects"`
	Bytes      int64     `json:"bytes"`
	IndexBytes int64     `json:"index_bytes"`
}

// Change is a difference between two revisions. Old is nil if the object was added, and New is nil
// if it was removed.
type Change struct {
	Key      []byte
	Old, New *Item
}

// Job is the internal form of client.Job.
type Job struct {
	ID             string    `json:"id"`
	Kind           string    `json:"kind"`
	Prefix         string    `json:"prefix"`
	Node           uint64    `json:"node"`
	Started        time.Time `json:"started"`
	Finished       time.Time `json:"finished,omitzero"`
	Err            error     `json:"-"`
	Revision       string    `json:"revision"`
	Objects        int64     `json:"objects"`
	Bytes          int64     `json:"bytes"`
	Skipped        int64     `json:"skipped"`
	SkippedExample string    `json:"skipped_example,omitempty"`
	PendingUploads int64     `json:"pending_uploads,omitempty"`
	TotalObjects   int64     `json:"total_objects"`
	TotalBytes     int64     `json:"total_bytes"`
	Failed         int64     `json:"failed"`
	FetchedBytes   int64     `json:"fetched_bytes"`
	CachedBytes    int64     `json:"cached_bytes"`
}

// WarmOptions is like client.WarmOptions.
type WarmOptions struct {
	BytesPerSecond int64
	MeasureOnly    bool
	Progress       func(Job)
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

// Backlog is the internal form of client.Backlog.
type Backlog struct {
	Changes      int64         `json:"changes"`
	Bytes        int64         `json:"bytes"`
	SentBytes    int64         `json:"sent_bytes"`
	Age          time.Duration `json:"age_ns"`
	Limit        int64         `json:"limit_bytes"`
	BlockedKey   string        `json:"blocked_key,omitempty"`
	Err          error         `json:"-"`
	Loss         error         `json:"-"`
	Replaced     int64         `json:"replaced_objects"`
	LastReplaced string        `json:"last_replaced_key,omitempty"`
}
