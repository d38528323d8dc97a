package core

import (
	"cmp"
	"context"
	"errors"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/object"
	"github.com/kvd-io/kvd/origin/direct"
)

// UploadTree is like [Client.CopyTree] for local files. It follows symbolic links. In a directory, it skips a link
// that leads to a directory above it, and files such as sockets.
func (c *Client) UploadTree(ctx context.Context, tree Tree, o TreeOptions) (int64, error) {
	t := &transfer{to: c, tree: tree, TreeOptions: o, ordered: c.WritesBack()}
	err := cmp.Or(t.uploadTree(ctx), t.failure)
	return t.done, err
}

func (t *transfer) uploadTree(ctx context.Context) error {
	if !t.to.Writable() {
		return t.to.CheckKey([]byte(t.tree.Target)) // says why
	}
	defer t.begin(ctx)()
	w := walker{transfer: t}
	for _, p := range t.tree.Pairs {
		info, err := os.Stat(p.Source)
		if err := w.add(p, info, err); err != nil {
			return err
		}
	}
	if t.tree.Pairs == nil {
		root := Pair{Source: strings.TrimRight(t.tree.Source, "/") + "/", Target: t.tree.Target}
		if t.tree.Source == "" {
			return &fs.PathError{Op: "open", Err: fs.ErrNotExist}
		}
		if err := w.walk(ctx, root, ancestors(root.Source)); err != nil {
			return err
		}
		if t.ordered && len(w.files) > 0 && t.tree.Mode.mayNameDirectory([]byte(root.Target)) {
			return errAmbiguousTarget(root.Target, w.files[0].Source, w.files[0].Target)
		}
	}
	files := w.files
	object.DelayLikelyMarkers(convert(files, func(f *treeFile) object.PlacedFile {
		return object.PlacedFile{Key: f.Target, ModTime: f.item.ModTime, IgnoreTime: t.Remainder, Place: &f.Place}
	}))
	slices.SortStableFunc(files, func(a, b *treeFile) int { return a.Compare(b.Place) })
	return t.run(ctx, files)
}

// A walker collects the local files of an upload.
type walker struct {
	*transfer
	files []*treeFile
}

var errNotRegular = errors.New("not a regular file")

// add adds a file, given the results of os.Stat. It ignores a directory.
func (w *walker) add(p Pair, info fs.FileInfo, err error) error {
	switch {
	case err != nil:
		return w.finish(&treeFile{Pair: p}, FileResult{Err: err})
	case info.Mode().IsRegular():
		w.files = append(w.files, &treeFile{Pair: p, item: kvd.Item{Size: info.Size(), ModTime: info.ModTime()}})
	case !info.IsDir():
		return w.finish(&treeFile{Pair: p}, FileResult{Err: errNotRegular})
	}
	return nil
}

// walk adds the files in the directory dir.Source, which ends in a slash. parents has the directories above it.
func (w *walker) walk(ctx context.Context, dir Pair, parents []fs.FileInfo) error {
	self, statErr := os.Stat(dir.Source)
	if statErr == nil && slices.ContainsFunc(parents, func(p fs.FileInfo) bool { return os.SameFile(p, self) }) {
		return w.finish(&treeFile{Pair: dir}, FileResult{Skipped: "symbolic link loop"})
	}
	entries, err := os.ReadDir(dir.Source)
	if err := cmp.Or(statErr, err); err != nil {
		return w.finish(&treeFile{Pair: dir}, FileResult{Err: err})
	}
	w.advance(0)
	for _, e := range entries {
		p := Pair{Source: dir.Source + e.Name(), Target: dir.Target + e.Name()}
		info, err := os.Stat(p.Source)
		switch {
		case err != nil, info.Mode().IsRegular():
			err = w.add(p, info, err)
		case info.IsDir():
			err = w.walk(ctx, Pair{Source: p.Source + "/", Target: p.Target + "/"}, append(parents, self))
		default:
			err = w.finish(&treeFile{Pair: p}, FileResult{Skipped: errNotRegular.Error()})
		}
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return err
		}
	}
	return nil
}

// ancestors returns the accessible directories above dir. Following a link to one of them would upload
// everything around dir as well.
func ancestors(dir string) (all []fs.FileInfo) {
	for child, _ := os.Stat(dir); ; {
		dir += "../"
		parent, err := os.Stat(dir)
		if err != nil || os.SameFile(parent, child) {
			return all
		}
		all = append(all, parent)
		child = parent
	}
}

func (t *transfer) upload(ctx context.Context, f *treeFile, opts []WriteOption) error {
	return direct.RepeatUpload(func() error {
		r, err := os.Open(f.Source)
		if err != nil {
			return err
		}
		defer r.Close()
		info, err := r.Stat()
		if err != nil {
			return err
		}
		return t.store(ctx, f.Target, r, info.Size(), opts)
	})
}
