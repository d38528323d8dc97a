package node

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/kvd-io/kvd/internal/base/fsutil"
	"github.com/kvd-io/kvd/internal/base/machine"
	"github.com/kvd-io/kvd/internal/base/memory"
	"github.com/kvd-io/kvd/internal/frontend/localcache"
	"github.com/kvd-io/kvd/origin"
	"github.com/kvd-io/kvd/server"
)

// # Taking over the tags of other builds
//
// An upgrade can give a user a new cache, while an older installation goes on using its own (see generations.go in
// package localcache). Before a cache admits a user, it therefore looks for the data directories of other
// generations that have changed since it last read them. For each of them:
//
//  1. It copies the directory. It takes no lock and writes nothing there, so the other cache may be running.
//  2. It starts a second node on the copy, which migrates the copy to this build's format.
//  3. It merges that node's revisions and tags into its own, and removes the copy.
//  4. It records the directory's state and its tags in the [history].
//
// Merging is safe to repeat, so a crash before step 4 loses nothing. The history keeps a deleted tag from
// returning. Suppose that a user upgrades, deletes a tag, and then runs the old installation again, which still has
// the tag. The old directory has changed and is read again, but step 3 skips the tags in the history. The next
// generation inherits the history for the same reason.

const (
	// copyName is the subdirectory of a cache for the node of step 2.
	copyName = "copy"
	// historyName is the file in a node's data directory that holds its history.
	historyName = "tag-history.json"
)

// A history records what a cache need not take over again. Later builds read it too.
type history struct {
	// Tags are those that the cache has had or has taken over, even if they have been deleted since.
	Tags []server.Tag `json:"tags"`
	// Sources has the digest of each data directory that has been read, by its path.
	Sources map[string]string `json:"sources"`
}

func readHistory(dataDir string) (history, error) {
	h := history{Sources: map[string]string{}}
	data, err := os.ReadFile(filepath.Join(dataDir, historyName))
	if errors.Is(err, fs.ErrNotExist) {
		return h, nil
	}
	if err == nil {
		err = json.Unmarshal(data, &h)
	}
	return h, err
}

func (h *history) write(dataDir string) error {
	data, err := json.Marshal(h)
	if err != nil {
		return err
	}
	return fsutil.WriteFile(fsutil.Private, filepath.Join(dataDir, historyName), data)
}

// add adds tags, and reports whether any was new.
func (h *history) add(tags []server.Tag) bool {
	before := len(h.Tags)
	for _, tag := range tags {
		if !slices.Contains(h.Tags, tag) {
			h.Tags = append(h.Tags, tag)
		}
	}
	return len(h.Tags) > before
}

// recordTags adds the node's current tags to the history.
func (c *cache) recordTags(ctx context.Context) error {
	tags, err := c.node.Tags(ctx)
	if err != nil || !c.history.add(tags) {
		return err
	}
	return c.history.write(dataDir(c.dir))
}

// takeOver adds the tags that other generations had when a call arrived. A failure does not keep the user from
// reading, and the next process tries again.
func (c *cache) takeOver(ctx context.Context, received *call) {
	if received.arrived.Before(c.lastTakeover) {
		return // the ranks of a job share one
	}
	c.lastTakeover = time.Now()
	for _, source := range localcache.OtherGenerations(filepath.Dir(c.dir.Path), received.request.Store.Service) {
		state, err := readDirState(source)
		digest := state.digest()
		if digest == c.history.Sources[source] || digest == c.unreadable[source] {
			continue
		}
		if err == nil {
			err = c.takeOverFrom(ctx, source)
		}
		if err != nil {
			c.unreadable[source] = digest
			c.log.Warn("failed to take over the tags of another version of kvd", "dir", source, "err", err)
		}
	}
}

func (c *cache) takeOverFrom(ctx context.Context, source string) error {
	path := filepath.Join(c.dir.Path, copyName)
	if err := os.RemoveAll(c.dir.Entry(copyName)); err != nil { // a process that was killed leaves its copy behind
		return err
	}
	defer os.RemoveAll(c.dir.Entry(copyName))
	scratch, err := localcache.CreateDir(path)
	if err != nil {
		return err
	}
	defer scratch.Close()
	state, err := copyDataDir(ctx, source, dataDir(scratch))
	if err != nil {
		return err
	}
	if err := checkSpace(scratch); err != nil {
		return err
	}
	inherited, _ := readHistory(dataDir(scratch)) // without one, a deleted tag returns at worst
	tags, err := c.importFrom(ctx, scratch)
	if err != nil {
		return err
	}
	c.history.add(slices.Concat(tags, inherited.Tags))
	c.history.Sources[source] = state.digest()
	return c.history.write(dataDir(c.dir))
}

// importFrom merges the revisions of the node whose directory is home into the cache, and returns that node's tags.
func (c *cache) importFrom(ctx context.Context, home *localcache.Dir) ([]server.Tag, error) {
	plan, err := memory.Plan(memory.Settings{Total: memory.Min, Machine: machine.Detect()}, memory.Min)
	if err != nil {
		return nil, err
	}
	plan.MemTable = c.memory.plan.MemTable
	cfg := baseConfig(home, plan, c.log)
	cfg.Requesters = &origin.Requesters{} // without users, the node cannot reach an origin
	n, err := start(ctx, cfg)
	if err != nil {
		return nil, err
	}
	defer func() { _ = n.Kill() }() // its directory is about to be removed
	tags, err := n.Tags(ctx)
	if err != nil {
		return nil, err
	}
	return tags, c.node.ImportRevisions(ctx, n, c.history.Tags)
}
