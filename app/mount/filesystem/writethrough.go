package filesystem

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
)

// awaitUpload waits until the origin has the changes to key that began at the time since or later.
// It returns at once unless Config.WriteThrough is set. The mount's timeout starts over whenever an
// upload makes progress.
func (t tree) awaitUpload(key string, since time.Time) error {
	if t.uploads == nil {
		return nil
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stalled := time.AfterFunc(t.timeout, cancel)
	defer stalled.Stop()
	return t.uploads.Await(ctx, key, since, func() { stalled.Reset(t.timeout) })
}

// change calls write, which must modify key in the cluster. If Config.WriteThrough is set, change
// then waits until the modification has been uploaded to the bucket. If write fails on such a mount
// but may have taken effect, change cancels the key's queued upload. Otherwise a modification that
// the program saw fail could reach the bucket later.
func (t tree) change(key string, write func() error) error {
	began := time.Now()
	err := write()
	if t.uploads != nil && errors.Is(err, client.ErrOutcomeUnknown) {
		return errors.Join(err, t.uploads.Withdraw(context.Background(), key))
	}
	if err != nil {
		return err
	}
	return t.awaitUpload(key, began)
}

// ifUnchanged returns the write option that requires a key to still have the given version. On a
// write-through mount, the origin must meet the condition exactly, because each host has its own
// kvd node and only the origin sees the writes and deletes of all.
func (t tree) ifUnchanged(version uint64) client.WriteOption {
	if t.uploads != nil {
		return client.IfVersion(version)
	}
	return client.IfUnchanged(version)
}

// ifAsSeen is like ifUnchanged for a version that the mount has looked up. A write-through mount
// does not look it up again, since it learns of a conflict from the upload.
func (t tree) ifAsSeen(version uint64) client.WriteOption {
	if t.uploads != nil {
		return client.IfSeenVersion(version)
	}
	return client.IfUnchanged(version)
}

// renameThrough renames a file on a write-through mount. It copies the file, waits until the origin
// has the copy, and only then deletes the old key, so the file survives if the origin refuses the
// new name. If another host writes the old key between the two steps, that write is kept.
func (t tree) renameThrough(from, to string, opts ...client.WriteOption) error {
	info, err := t.stat(from)
	if err != nil {
		return err
	}
	item := client.Item{Key: []byte(from), Version: info.Version, ModTime: info.ModTime}
	if err := t.copyItem(&item, to, opts...); err != nil {
		return err
	}
	return t.removeItem(item)
}
