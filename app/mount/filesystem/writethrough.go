package filesystem

import (
	"context"
	"errors"
	"time"

	"github.com/kvd-io/kvd/client"
)

// upload waits until the origin has the changes of a key that began at since or later. It returns at once
// unless the tree writes through. The timeout applies only while no upload makes progress.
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

// change calls write, which changes a key, and then waits as upload does.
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

// ifUnchanged returns the condition under which a version is modified. Mounts that write through meet
// only in the origin, so that must check it too.
func (t tree) ifUnchanged(version uint64) client.WriteOption {
	if t.uploads != nil {
		return client.IfVersion(version)
	}
	return client.IfUnchanged(version)
}

// renameThrough renames a file in two steps, so that it stays if the origin refuses its new name. If
// another host writes the file between the steps, that counts as a write after the rename, and is kept.
func (t tree) renameThrough(from, to string, opts ...client.WriteOption) error {
	info, err := t.stat(from)
	if err != nil {
		return err
	}
	item := client.Item{Key: []byte(from), Version: info.Version, ModTime: info.ModTime}
	err = t.copyItem(item, to, append(opts, client.IfSourceVersion(info.Version))...)
	if conflict, ok := errors.AsType[*client.ConflictError](err); ok && conflict.Source {
		return errLookUpAgain
	}
	if err != nil {
		return err
	}
	return t.removeItem(item)
}
