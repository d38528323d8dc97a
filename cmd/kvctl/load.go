package main

import (
	"archive/tar"
	"bufio"
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"
	"github.com/zeebo/xxh3"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/sdk/core"
	"github.com/kvd-io/kvd/origin/direct"
)

func newLoad(s *settings) *cobra.Command {
	var prefix string
	cmd := &cobra.Command{
		Use:   "load DIR | FILE.tar | -",
		Short: "Store the files of a directory or tar archive",
		Long: `Store each file under its relative path, in parallel. If the argument is -, read
tar archives from standard input. Values that already match are not written
again, so a second run resumes the first.

Symbolic links are followed in a directory, and skipped in an archive. If a file
cannot be loaded, the command reports the file and leaves its key unchanged.
Requires read and write permission.

In a bucket, likely completion markers arrive after the rest of their directory,
and only if no file has failed. Those are .metadata, _SUCCESS,
commit_success.txt and, unless you load an archive, the newest file of each
directory. Before a file is replaced, the markers above it that the source also
has are deleted. Any other marker stays.

An archive's markers, and its changes below a marker that the bucket has, wait
in TMPDIR until the archive ends. Its markers are always written again.` + uploadHelp,
		Example: `  kvctl load ./imagenet/train --prefix train/
  kvctl load shard-000.tar --prefix s3://bucket/extracted
  zcat shard-*.tar.gz | kvctl load -`,
		Args: exactArgs("SOURCE"),
		RunE: func(cmd *cobra.Command, args []string) error {
			if core.IsURL(args[0]) {
				return usagef("load reads a local directory or archive, and %s is a URL. To cache a bucket, "+
					"run kvctl warm URL", withoutQuery(args[0]))
			}
			in, err := openInput(cmd, args[0])
			if err != nil {
				return err
			}
			defer func() { _ = in.Close() }()
			s.noteKeyPrefix(cmd, prefix)
			return s.runJob(cmd, "loaded", func(j *job) error {
				if in.isDir {
					o := j.treeOptions()
					o.KeepGoing = true
					_, err := j.client.UploadTree(j.ctx, core.Tree{Source: args[0], Target: prefix, Mode: core.LiteralPrefix}, o)
					return err
				}
				j.client = j.client.ForBulkWrites(j.ctx, []byte(prefix))
				l := &loader{job: j, prefix: prefix}
				j.progress.setTotal(uint64(in.size))
				return l.loadInOrder(io.TeeReader(&contextReader{ctx: j.ctx, r: in}, j.progress))
			})
		},
	}
	cmd.Flags().StringVar(&prefix, "prefix", "", "prefix to add to every key, such as train/, or the URL of a directory")
	return cmd
}

// withoutQuery removes the part of a URL that may hold a signature.
func withoutQuery(url string) string {
	location, _, _ := strings.Cut(url, "?")
	return location
}

// loader stores each member of an archive as a value whose key is derived from the member's path.
type loader struct {
	*job
	prefix string
	// stored holds the key hashes of the archive members that were loaded. A hard link is loaded by
	// copying its target's value, so the target must be in this set. Otherwise the link would get a
	// value that did not come from the archive.
	stored sync.Map
	held   heldMembers
}

var (
	errNotRegular = skipError("not a regular file")
	errTruncated  = errors.New("the tar archive is truncated")
	errUnsafePath = errors.New(`path is empty, is absolute or contains ".."`)
)

// untilTrailer is a reader that reports EOF as a truncated archive, because a complete archive ends
// with a trailer before EOF is reached. Package tar would otherwise accept an archive that was cut
// off between two files.
type untilTrailer struct{ io.Reader }

func (r untilTrailer) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	if errors.Is(err, io.EOF) {
		err = errTruncated
	}
	return n, err
}

// loadArchives loads one tar archive or a concatenation of several.
func (l *loader) loadArchives(r io.Reader) error {
	in := bufio.NewReader(r)
	for {
		err := l.loadArchive(tar.NewReader(untilTrailer{in}))
		for b := byte(0); b == 0 && err == nil; { // skip the zero padding at the end of an archive
			b, err = in.ReadByte()
		}
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case errors.Is(err, tar.ErrHeader):
			return usagef("%w; if the archive is compressed, use zcat FILE | kvctl load -", err)
		case err != nil:
			return err
		}
		_ = in.UnreadByte() // cannot fail after ReadByte
	}
}

func (l *loader) loadArchive(archive *tar.Reader) error {
	for l.ctx.Err() == nil {
		h, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if err := l.loadMember(h, archive); err != nil {
			return fmt.Errorf("load archive member %q: %w", h.Name, err)
		}
	}
	return l.ctx.Err()
}

// loadMember loads one member of an archive. It returns an error only if the load cannot continue.
func (l *loader) loadMember(h *tar.Header, r io.Reader) error {
	key := l.prefix + path.Clean(h.Name)
	switch {
	case h.Typeflag == tar.TypeDir, h.Typeflag == tar.TypeXGlobalHeader:
	case !isSafePath(h.Name), h.Typeflag == tar.TypeLink && !isSafePath(h.Linkname):
		l.record(h.Name, 0, errUnsafePath)
	case h.Typeflag == tar.TypeLink:
		size, err := l.copyValue(key, l.prefix+path.Clean(h.Linkname))
		l.record(key, size, err)
	case h.Typeflag != tar.TypeReg && h.Typeflag != tar.TypeGNUSparse:
		l.record(h.Name, 0, errNotRegular)
	case h.Size > maxTaskBytes: // too large to buffer for a background task, so stream it now
		l.await(key)
		l.record(key, h.Size, l.storeMember(key, r, h.Size))
	default:
		data := make([]byte, h.Size)
		if _, err := io.ReadFull(r, data); err != nil {
			return err
		}
		return l.start(key, h.Size, func() error { return l.storeMember(key, bytes.NewReader(data), h.Size) })
	}
	return nil
}

// isSafePath reports whether name is a relative path that cannot escape its base directory.
func isSafePath(name string) bool {
	return !path.IsAbs(name) && path.Clean(name) != "." && !slices.Contains(strings.Split(name, "/"), "..")
}

// copyValue loads a hard link by copying the value of its target, a file that appeared earlier in
// the archive.
func (l *loader) copyValue(key, target string) (size int64, err error) {
	l.await(key)
	l.await(target)
	if _, ok := l.stored.Load(xxh3.HashString(target)); !ok {
		return 0, fmt.Errorf("hard link to %q, which was not loaded from the archive", target)
	}
	r, err := l.openMember(target)
	if err == nil {
		defer func() { _ = r.Close() }()
		size, err = r.Seek(0, io.SeekEnd)
	}
	if err != nil {
		return 0, fmt.Errorf("copy hard link target %q: %w", target, err)
	}
	return size, direct.RepeatUpload(func() error { return l.storeMember(key, io.NewSectionReader(r, 0, size), size) })
}

// A memberReader reads a member that has been stored or held back.
type memberReader interface {
	io.ReadSeekCloser
	io.ReaderAt
}

func (l *loader) openMember(key string) (memberReader, error) {
	if path, ok := l.held.path(key); ok {
		return os.Open(path)
	}
	return l.client.Open(l.ctx, []byte(key))
}

// storeMember stores a member of a tar archive by calling l.store. It also records whether later
// hard links in the archive may refer to the key.
func (l *loader) storeMember(key string, r io.Reader, size int64) error {
	l.stored.Delete(xxh3.HashString(key))
	err := l.store(key, r, size)
	if err == nil || errors.Is(err, errUnchanged) || errors.Is(err, errHeld) {
		l.stored.Store(xxh3.HashString(key), nil)
	}
	return err
}

// store writes the contents of r, which has the given size, as the value of key. It returns
// errUnchanged if the key already has that value, and errHeld if the write has to wait.
func (l *loader) store(key string, r io.Reader, size int64) error {
	buf := make([]byte, min(size+1, minTaskBytes))
	if l.waitsByName(key) {
		return l.held.hold(key, r)
	}
	switch old, err := l.client.Open(l.ctx, []byte(key)); {
	case err == nil:
		defer func() { _ = old.Close() }()
		if old.Size() == size {
			if r, err = unlessEqual(r, old, len(buf)); err != nil {
				return err
			}
		}
	case !errors.Is(err, kvd.ErrNotFound):
		return err
	}
	isMarked, err := l.isBelowMarker(key)
	if err != nil {
		return err
	}
	if isMarked {
		return l.held.hold(key, r)
	}
	w, err := l.client.Create(l.ctx, []byte(key), core.ExpectedSize(size))
	if err != nil {
		return err
	}
	defer w.Abort()
	switch n, err := io.CopyBuffer(struct{ io.Writer }{w}, r, buf); {
	case err != nil:
		return err
	case n != size:
		return fmt.Errorf("file size changed from %d to %d bytes during the load", size, n)
	}
	if err := w.Close(); err != nil {
		return err
	}
	switch stored, err := l.client.Stat(l.ctx, []byte(key)); {
	case err != nil:
		return fmt.Errorf("verify stored value: %w", err)
	case stored.Digest == w.Info().Digest:
		return nil
	case stored.Version != w.Info().Version:
		return fmt.Errorf("%w: another writer replaced the value before it could be verified", kvd.ErrConflict)
	}
	return errDigest
}

// unlessEqual compares r with the currently stored value, which is read from old, and returns
// errUnchanged if they are equal. Otherwise it returns a reader for all of r's contents. Because r
// may be a pipe that cannot be rewound, the returned reader takes the prefix that already matched
// from the stored value and the rest from r.
func unlessEqual(r io.Reader, old *core.Reader, blockSize int) (io.Reader, error) {
	block := make([]byte, blockSize)
	stored := make([]byte, blockSize)
	for matched := int64(0); ; {
		n, err := r.Read(block)
		if err != nil && !errors.Is(err, io.EOF) {
			return nil, err
		}
		// A stored value that cannot be read counts as different from the file, so that the load
		// overwrites and thereby repairs it.
		m, _ := io.ReadFull(old, stored[:n])
		if !bytes.Equal(block[:n], stored[:m]) || (err != nil && matched+int64(n) != old.Size()) {
			return io.MultiReader(io.NewSectionReader(old, 0, matched), bytes.NewReader(block[:n]), r), nil
		}
		if err != nil {
			return nil, errUnchanged
		}
		matched += int64(n)
	}
}
