package writeback

import (
	"context"
	"sync"
	"time"

	kvdv1 "github.com/kvd-io/kvd/api/kvd/v1"
	"github.com/kvd-io/kvd/origin"
)

// # Resuming a multipart upload
//
// A large value can take longer to upload than a leader lasts, as during a rolling restart. The
// task therefore records in the Raft log which parts the origin has, and the next leader's task
// sends only the others, to the same multipart upload. Asking the origin for the parts instead
// would need another permission, and a directory cannot tell which are complete.
//
// The two leaders need not exclude each other. The value is frozen, so a late part has the same
// bytes, and a late completion was approved for this same change. If the upload has been aborted
// or has expired, the origin says so, and the task starts a new one (task.checkUpload). So it does if
// another program has written the key in the meantime, after which S3 refuses the upload.
//
// A multipart upload keeps its original settings, such as its encryption key. A new leader
// therefore begins another upload once before it reports a refusal, so that correcting --store and
// restarting also helps the uploads in progress.

// recordInterval is how often a task records the parts that it has sent. Recording each part by
// itself would rewrite the change's record thousands of times.
const recordInterval = 2 * time.Second

// divideIntoParts returns the parts of a value of the given size, without tags.
func divideIntoParts(size int64) (parts []origin.Part) {
	for offset := int64(0); offset < size; offset += origin.PartSize(size) {
		parts = append(parts, origin.Part{Number: len(parts) + 1, Offset: offset})
	}
	return parts
}

// resumeUpload adopts the multipart upload of an earlier task, if that has recorded any parts.
func (t *task) resumeUpload() {
	c := t.change
	if len(c.PartTags) == 0 {
		return
	}
	t.upload = origin.Upload{Key: t.key(), ID: c.UploadId}
	if len(c.Stub) > 0 {
		// Some origins copy an object as a single part. The parts may be all that is left of the value, so the
		// upload does not count as resumed, and a refusal does not replace it.
		t.parts = divideIntoParts(c.Size)[:len(c.PartTags)]
		for i, tag := range c.PartTags {
			t.parts[i].Tag = tag
		}
		t.sent.Store(c.Size)
		return
	}
	t.resumed = true
	t.parts = divideIntoParts(c.Size)
	for i, tag := range c.PartTags {
		if tag != "" {
			t.parts[i].Tag = tag
			t.sent.Add(min(origin.PartSize(c.Size), c.Size-t.parts[i].Offset))
		}
	}
}

// recordParts starts committing the parts that are passed to record, in batches. record may be
// called once for each part, and does not block. stop commits the last batch.
func (t *task) recordParts(ctx context.Context) (record func(origin.Part), stop func()) {
	if len(t.parts) == 1 {
		// Sending one part again after a failover is cheaper than a log entry for every small file.
		return func(origin.Part) {}, func() {}
	}
	sent := make(chan origin.Part, len(t.parts))
	var recording sync.WaitGroup
	recording.Go(func() { t.commitParts(ctx, sent) })
	record = func(p origin.Part) { sent <- p }
	stop = func() {
		close(sent)
		recording.Wait()
	}
	return record, stop
}

// commitParts commits the parts that it receives every recordInterval, and when sent is closed.
func (t *task) commitParts(ctx context.Context, sent <-chan origin.Part) {
	var batch []*kvdv1.WriteBackOp_Part
	commit := func() {
		if len(batch) == 0 {
			return
		}
		step := &kvdv1.WriteBackOp_Step{Action: kvdv1.WriteBackOp_ACTION_SET_PARTS, UploadId: t.upload.ID, Parts: batch}
		// After a failure, the parts stay in the batch. At worst, the next leader sends them again.
		if t.commit(ctx, step) == nil {
			batch = nil
		}
	}
	ticker := time.NewTicker(recordInterval)
	defer ticker.Stop()
	for {
		select {
		case p, ok := <-sent:
			if !ok {
				commit()
				return
			}
			batch = append(batch, &kvdv1.WriteBackOp_Part{Number: uint32(p.Number), Tag: p.Tag})
		case <-ticker.C:
			commit()
		}
	}
}
