//go:build linux

package agent

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"syscall"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// treeReportInterval is the least time between two parts of a response to opTree.
const treeReportInterval = 100 * time.Millisecond

type treeArgs struct {
	Call      string // "upload", "copy", "rename" or "delete"
	Literal   bool
	Exclusive bool
	// Named means that the request's only field has names, each after its length as a 32-bit integer. Those are keys
	// to delete, or alternate between sources and targets. Otherwise the fields are the two prefixes.
	Named  bool
	DryRun bool `json:"dry_run"`
	// Target is set if the targets belong to another Python client.
	Target *helloArgs
}

// A treeReport is the result of each part of a response to opTree. If the files are named, the part's body has
// the indexes of those that have been finished since the previous part.
type treeReport struct {
	Files           int64  `json:"files"`
	TargetUnflushed uint64 `json:"target_unflushed"` // see response.Unflushed
	// Errno and Path are set if the request is about to fail because of a local file.
	Errno syscall.Errno `json:"errno"`
	Path  []byte        `json:"path"`
}

// tree uploads, copies, renames or deletes many files. The sources are the keys of the connection's client.
func (c *conn) tree(ctx context.Context) error {
	var args treeArgs
	opts, err := c.writeOptions()
	if err := errors.Join(err, c.req.decodeArgs(&args)); err != nil {
		return err
	}
	to := c.backend.client
	if args.Target != nil {
		s, err := args.Target.Settings.resolve()
		if err != nil {
			return err
		}
		target, err := c.backends.acquire(ctx, s, args.Target.Name, args.Target.Backend)
		if err != nil {
			return err
		}
		defer c.backends.release(target)
		to = target.client
	}

	var report treeReport
	send := func() {
		if report.Files > 0 && !args.DryRun {
			c.resp.Unflushed = c.backend.client.Unflushed()
			report.TargetUnflushed = to.Unflushed()
		}
		c.resp.Result = report
		_ = c.sendPart() // if the client has disconnected, the request's context ends
	}
	var due time.Time
	err = c.runTree(ctx, args, to, opts, func(files int64) {
		report.Files += files
		if time.Now().After(due) {
			send()
			due = time.Now().Add(treeReportInterval)
		}
	})
	if local, ok := errors.AsType[*fs.PathError](err); ok && args.Call == "upload" && exceptionFor(err) == "Error" {
		errors.As(local, &report.Errno)
		report.Path = []byte(local.Path)
	}
	send()
	if errors.Is(err, core.ErrAmbiguousPrefix) {
		return fmt.Errorf("%w, or pass literal=True", err)
	}
	return err
}

// runTree calls finished, never concurrently, with the number of files that it has just finished.
func (c *conn) runTree(
	ctx context.Context, args treeArgs, to *core.Client, opts []core.WriteOption, finished func(files int64),
) (err error) {
	tree := core.Tree{Source: string(c.req.field(0)), Target: string(c.req.field(1))}
	if args.Literal {
		tree.Mode = core.LiteralPrefix
	}
	var names []string
	indexes := map[core.Pair]uint64{}
	if args.Named {
		if names, err = decodeNames(c.req.field(0)); err != nil {
			return err
		}
		tree = core.Tree{Pairs: []core.Pair{}}
		for i := 0; i+1 < len(names) && args.Call != "delete"; i += 2 {
			pair := core.Pair{Source: names[i], Target: names[i+1]}
			tree.Pairs = append(tree.Pairs, pair)
			indexes[pair] = uint64(i / 2)
		}
	}
	deleted := func(keys, _ int64) { finished(keys) }
	o := core.TreeOptions{Write: opts, Exclusive: args.Exclusive, DryRun: args.DryRun}
	o.Finished = func(r core.FileResult) {
		if r.Err != nil || r.Skipped != "" {
			return
		}
		if args.Named {
			c.resp.append(indexes[r.Pair])
		}
		finished(1)
	}
	switch {
	case args.Call == "upload":
		_, err = to.UploadTree(ctx, tree, o)
	case args.Call == "copy":
		_, err = to.CopyTree(ctx, c.client, tree, o)
	case args.Call == "rename":
		_, err = to.RenameTree(ctx, c.client, tree, o)
	case args.Call != "delete":
		return errMalformed
	case args.Named:
		err = to.DeleteInOrder(ctx, names, deleted)
	default:
		_, err = to.DeleteTree(ctx, c.req.field(0), tree.Mode, deleted)
	}
	return err
}

func decodeNames(field []byte) (names []string, err error) {
	const lengthSize = 4
	for len(field) > 0 {
		if len(field) < lengthSize || uint64(binary.NativeEndian.Uint32(field)) > uint64(len(field)-lengthSize) {
			return nil, errMalformed
		}
		end := lengthSize + int(binary.NativeEndian.Uint32(field))
		names = append(names, string(field[lengthSize:end]))
		field = field[end:]
	}
	return names, nil
}

// refuseWriteOrder answers the request with which a package of protocol 7 begins to change a directory.
func (*conn) refuseWriteOrder(context.Context) error {
	return fmt.Errorf("%w: kvd was installed again while this program ran; restart it", kvd.ErrIncompatible)
}
