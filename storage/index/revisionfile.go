package index

import (
	"bufio"
	"cmp"
	"compress/flate"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"path"
	"strconv"
	"strings"

	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/storage/layout"
)

// A revision file holds one revision. It is text, compressed with gzip, whose checksum covers all of
// it. Fields are separated by tabs, and strings are quoted as in Go:
//
//	kvd revision FORMAT	ID	"URL"
//	"KEY"	SIZE	MODTIME	"VERSION"
//	...
//
// The keys are sorted, and relative to the last slash of the URL.
//
// Anyone can write such a file, so it is not an index, whose summaries a reader has to trust. Its
// reader checks each entry and builds an index of its own.
//
// Two alternatives were rejected. Saving the index itself would let the file open at once, but its
// sums would have to be trusted, and damage would appear in the middle of a job. Reconsider that if
// users move revisions of hundreds of millions of objects. Importing revision files into the
// catalog would need a second kind of ID, a quota, a quorum, and a rule for who may read old
// versions.

const (
	fileMagic = "kvd revision"
	// maxLineSize allows for a key and a version in which every byte is escaped.
	maxLineSize = 4 * maxRecordSize
)

// ErrInvalidFile means that a file is damaged or is not a revision file.
var ErrInvalidFile = errors.New("not an intact revision file")

// Save writes the revision to w as a revision file.
func (r Revision) Save(ctx context.Context, w io.Writer) error {
	buffered := bufio.NewWriter(w)
	text := gzip.NewWriter(buffered)
	if _, err := fmt.Fprintf(text, "%s %d\t%s\t%q\n", fileMagic, compat.RevisionFile.Max, r.ID, r.URL()); err != nil {
		return err
	}
	dir, _ := path.Split(r.URL())
	for e, err := range r.Entries(ctx, dir) {
		if err != nil {
			return err
		}
		if _, err := fmt.Fprintf(text, "%q\t%d\t%d\t%q\n", e.Key, e.Size, e.ModTime, e.Version); err != nil {
			return err
		}
	}
	if err := text.Close(); err != nil {
		return err
	}
	return buffered.Flush()
}

// A RevisionFile reads a revision file once. Its errors wrap [ErrInvalidFile] or
// compat.ErrVersion, or come from the underlying reader.
type RevisionFile struct {
	URL string // of the revision

	id    string
	lines *bufio.Scanner
}

// OpenRevisionFile reads the first line of a revision file.
func OpenRevisionFile(r io.Reader) (*RevisionFile, error) {
	text, err := gzip.NewReader(r)
	if err != nil {
		return nil, fileError(err)
	}
	lines := bufio.NewScanner(text)
	lines.Buffer(nil, maxLineSize)
	lines.Scan()
	if err := lines.Err(); err != nil {
		return nil, fileError(err)
	}
	header, rest, _ := strings.Cut(lines.Text(), "\t")
	var version uint32
	if _, err := fmt.Sscanf(header, fileMagic+" %d", &version); err != nil {
		return nil, fmt.Errorf("%w: it does not begin with %q and a format", ErrInvalidFile, fileMagic)
	}
	if unsupported := compat.RevisionFile.Check("the revision file", version); unsupported != nil {
		// Only the checksum at the end tells another version from a damaged digit.
		if _, err := io.Copy(io.Discard, text); err != nil {
			return nil, fileError(err)
		}
		return nil, unsupported
	}
	f := &RevisionFile{lines: lines}
	if _, err := fmt.Sscanf(rest, "%s\t%q", &f.id, &f.URL); err != nil {
		return nil, fmt.Errorf("%w: its first line lacks an ID or a URL", ErrInvalidFile)
	}
	return f, nil
}

// fileError wraps ErrInvalidFile around an error that the contents of a file have caused.
func fileError(err error) error {
	_, damaged := errors.AsType[flate.CorruptInputError](err)
	for _, cause := range []error{io.EOF, io.ErrUnexpectedEOF, gzip.ErrHeader, gzip.ErrChecksum, bufio.ErrTooLong} {
		damaged = damaged || errors.Is(err, cause)
	}
	if damaged {
		return fmt.Errorf("%w: %v", ErrInvalidFile, err)
	}
	return err
}

// Entries yields the entries under base+prefix in order, with keys that are relative to base. It checks
// the whole file, so the entries must not be used unless the sequence ends without an error.
func (f *RevisionFile) Entries(ctx context.Context, base, prefix string) iter.Seq2[Entry, error] {
	return func(yield func(Entry, error) bool) {
		dir, _ := path.Split(f.URL)
		dirHash := hashURL(dir)
		var summary Summary
		last := ""
		for f.lines.Scan() {
			e, err := f.parseEntry(last)
			// A failed read leaves an incomplete line, so its error comes first.
			if err := cmp.Or(ctx.Err(), fileError(f.lines.Err()), err); err != nil {
				yield(Entry{}, err)
				return
			}
			last = e.Key
			summary = summary.Add(e.summary(dirHash))
			key, inBase := strings.CutPrefix(dir+e.Key, base)
			if !inBase || key == "" || !strings.HasPrefix(key, prefix) {
				continue
			}
			e.Key = key
			if !yield(e, nil) {
				return
			}
		}
		if err := f.lines.Err(); err != nil {
			yield(Entry{}, fileError(err))
		} else if makeRevisionID(f.URL, summary) != f.id {
			yield(Entry{}, fmt.Errorf("%w: its entries are not those of revision %.16q", ErrInvalidFile, f.id))
		}
	}
}

// parseEntry returns the entry on the current line, which must sort after the key last.
func (f *RevisionFile) parseEntry(last string) (Entry, error) {
	line := f.lines.Text()
	fields := strings.Split(line, "\t")
	if len(fields) != 4 {
		return Entry{}, fmt.Errorf("%w: the line %.100q does not have 4 fields", ErrInvalidFile, line)
	}
	key, keyErr := strconv.Unquote(fields[0])
	size, sizeErr := strconv.ParseInt(fields[1], 10, 64)
	modTime, timeErr := strconv.ParseInt(fields[2], 10, 64)
	version, versionErr := strconv.Unquote(fields[3])
	e := Entry{Key: key, Size: size, ModTime: modTime, Version: version}
	if err := cmp.Or(keyErr, sizeErr, timeErr, versionErr, e.check()); err != nil {
		return Entry{}, fmt.Errorf("%w: in the line %.100q: %v", ErrInvalidFile, line, err)
	}
	_, start := path.Split(f.URL)
	if !strings.HasPrefix(key, start) || !e.isPath() {
		return Entry{}, fmt.Errorf("%w: the key %.256q is not a path under %.256q", ErrInvalidFile, key, f.URL)
	}
	if key <= last {
		return Entry{}, fmt.Errorf("%w: the key %.256q is out of order", ErrInvalidFile, key)
	}
	return e, nil
}

// isPath reports whether the name of e is a canonical relative path or, unless e is an object, the
// start of one.
func (e Entry) isPath() bool {
	name := e.Name()
	if e.IsMarker() || e.IsSkipped() {
		name += "x"
	}
	return layout.CheckPath(name) == nil
}
