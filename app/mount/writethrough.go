package mount

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"sync"
	"time"

	"github.com/kvd-io/kvd/client"
)

// A writeThrough makes changes wait for the origin. It is safe for concurrent use.
//
// A change that the origin refuses is discarded: its program gets an error, so it must have no effect,
// and it would block all later ones. That is safe only if no queued change has been acknowledged, and if
// none depends on an earlier one. All changes in the namespace must therefore be awaited one by one.
type writeThrough struct {
	client *client.Client

	// mu is held while a change is discarded, so that whoever finds it gone also finds out why.
	mu      sync.Mutex
	refused map[string]refusal // by key
}

type refusal struct {
	err error
	at  time.Time
}

func newWriteThrough(c *client.Client) *writeThrough {
	return &writeThrough{client: c, refused: map[string]refusal{}}
}

// FinishWriteThrough uploads the changes that a mount with [Config.WriteThrough] was waiting for when it
// ended, and discards those that the origin refuses.
func FinishWriteThrough(ctx context.Context, c *client.Client, log *slog.Logger) error {
	left, err := c.Backlog(ctx)
	if err == nil && left.Changes > 0 {
		log.Info("finishing the uploads of an earlier mount", "changes", left.Changes, "bytes", left.Bytes)
		w := newWriteThrough(c)
		err = w.drain(ctx, "", func() {})
		for key, r := range w.refused {
			log.Warn("discarded an earlier mount's change that the origin refused", "key", key, "err", r.err)
		}
	}
	if err != nil {
		return fmt.Errorf("finish the uploads of an earlier mount: %w", err)
	}
	return nil
}

// await waits until the origin has the changes of a key that began at since or later, or has refused one.
// It calls advanced whenever uploads make progress.
func (w *writeThrough) await(ctx context.Context, key string, since time.Time, advanced func()) error {
	if err := w.drain(ctx, key, advanced); err != nil {
		return err
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	r := w.refused[key]
	delete(w.refused, key)
	if r.at.Before(since) {
		return nil
	}
	return r.err
}

// drain waits until the changes under a prefix have been uploaded or discarded.
func (w *writeThrough) drain(ctx context.Context, prefix string, advanced func()) error {
	for {
		var left client.Backlog
		err := w.client.Flush(ctx, []byte(prefix), func(b client.Backlog) {
			if b.Changes < left.Changes || b.SentBytes > left.SentBytes {
				advanced()
			}
			left = b
		})
		if err == nil || ctx.Err() != nil || !isRefused(left) {
			return err
		}
		if err := w.discardRefused(ctx); err != nil {
			return err
		}
	}
}

func isRefused(b client.Backlog) bool { return b.Err != nil && !client.Retryable(b.Err) }

// discardRefused discards the change that blocks the uploads, unless another caller already has.
// Whoever awaits the change reports the refusal, or recovers from it.
func (w *writeThrough) discardRefused(ctx context.Context) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	b, err := w.client.Backlog(ctx)
	if err != nil || !isRefused(b) {
		return err
	}
	if b.BlockedKey == "" {
		return b.Err
	}
	err = w.client.Resolve(ctx, []byte(b.BlockedKey), client.Discard)
	if errors.Is(err, client.ErrNotFound) {
		return nil // the origin has accepted it after all
	}
	if err != nil {
		return errors.Join(b.Err, err)
	}
	w.refused[b.BlockedKey] = refusal{b.Err, time.Now()}
	return nil
}

// upload waits until the origin has the changes of a key that began at since or later. It returns at once
// unless the tree writes through. The timeout applies only while no upload makes progress.
func (t tree) upload(key string, since time.Time) error {
	if t.through == nil {
		return nil
	}
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	stalled := time.AfterFunc(t.timeout, cancel)
	defer stalled.Stop()
	return t.through.await(ctx, key, since, func() { stalled.Reset(t.timeout) })
}

// change calls write, which changes a key, and then waits as upload does.
func (t tree) change(key string, write func() error) error {
	began := time.Now()
	if err := write(); err != nil {
		return err
	}
	return t.upload(key, began)
}

// ifUnchanged returns the condition under which a version is modified. Mounts that write through meet
// only in the origin, so that must check it too.
func (t tree) ifUnchanged(version uint64) client.WriteOption {
	if t.through != nil {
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
