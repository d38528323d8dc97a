package sweeper

import (
	"maps"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/storage/layout"
)

// # Values that nobody reads
//
// A job that saves a checkpoint and deletes the previous one every few seconds would fill the drives with
// values in their grace period, and then wait for the oldest. So the reader of a value in pieces announces
// itself to the leader within a sixtieth of the grace period (blob.Client.Hold). If the value has been
// replaced for three times as long and has no such reader, the Sweeper retires it as soon as the drives are
// short of room.
//
// A deadline in the log can only be extended. The grace period of a value without readers therefore passes
// in the Sweeper's memory, and enters the log only if a reader appears. While there is room, a reader that
// is slow to announce itself thus still has the whole period. A new leader starts the period over.

// readerWaitsPerGrace is the grace period divided by the time for which the Sweeper waits for readers.
const readerWaitsPerGrace = 20

// hasNoReader reports whether a blob is in pieces, is waiting for its grace period to start, and has no known
// reader.
func (s *Sweeper) hasNoReader(shard Shard, id []byte) (bool, error) {
	if !layout.ValueID(id).InPieces() || s.cluster.HasReader(layout.ValueID(id)) {
		return false, nil
	}
	rec, err := shard.Blob(id)
	return rec.GetState() == kvdv1.BlobRecord_STATE_REPLACED && rec.GetDeadlineUnixMs() == 0, err
}

// separateUnread divides the due blobs of a shard into those that take their next step as usual, and the
// unread ones that can be retired now. It leaves out the unread ones that must wait.
func (s *Sweeper) separateUnread(shard Shard, ids [][]byte) (due, unread [][]byte, err error) {
	now := s.clock.Now()
	wait := s.grace
	if len(ids) > 0 && s.cluster.IsShortOfRoom() {
		wait /= readerWaitsPerGrace
	}
	for _, id := range ids {
		isUnread, err := s.hasNoReader(shard, id)
		if err != nil {
			return nil, nil, err
		}
		since, seen := s.unreadSince[layout.ValueID(id)]
		switch {
		case !isUnread:
			due = append(due, id)
		case !seen:
			s.unreadSince[layout.ValueID(id)] = now
		case now.Sub(since) >= wait:
			unread = append(unread, id)
		}
	}
	return due, unread, nil
}

// forgetUnread drops the blobs that have long been retired, or have passed to another leader.
func (s *Sweeper) forgetUnread() {
	now := s.clock.Now()
	maps.DeleteFunc(s.unreadSince, func(_ layout.ValueID, since time.Time) bool {
		return now.Sub(since).Abs() > 10*s.grace
	})
}
