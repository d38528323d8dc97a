//go:build e2e

package mount

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kvd-io/kvd/test/framework/s3test"
)

// This file has the steps of the differential test that involve more than one program and a healthy bucket.

// A family is a plan for testdata/family.py, in which process 0 opens a file and shares it with its descendants.
type family struct {
	steps []string
	// discards means that the opener is killed while it replaces an existing file that is not its output, which
	// then keeps its previous contents. This is the only way in which a mount may differ from a local directory.
	discards bool
}

// run carries out the plan, and returns the steps that failed.
func (f family) run(file string) (string, error) {
	out, err := exec.Command("python3", append([]string{"-IS", "testdata/family.py", file}, f.steps...)...).Output()
	return string(out), err
}

// randomFamily returns a plan for the file that old describes, or for a new file if old is nil.
func (d *differential) randomFamily(old fs.FileInfo) family {
	const opener = 0
	var f family
	step := func(p int, action ...any) {
		f.steps = append(f.steps, strings.TrimSpace(fmt.Sprintln(append([]any{p}, action...)...)))
	}
	mode := pick(d.rng, "replace", "replace", "replace", "edit", "append")
	step(opener, "open", mode)
	hasContents := old != nil && old.Size() > 0
	writesReplace := (mode == "replace" && old != nil) || (mode == "edit" && hasContents)
	replacing := mode == "replace" && hasContents
	isOutput := false
	sharing := []int{opener}
	for forks := 0; len(sharing) > 0; {
		i := d.rng.IntN(len(sharing))
		p := sharing[i]
		switch n := d.rng.IntN(16); {
		case n < 7:
			step(p, "write", fmt.Sprintf("<%d>", d.rng.Uint32()))
			replacing = writesReplace
		case n < 11 && forks < 3:
			forks++
			step(p, "fork", forks)
			sharing = append(sharing, forks)
		case n < 11:
		case n < 12:
			step(p, "redirect", pick(d.rng, 1, 2))
			isOutput = isOutput || p == opener
		case n < 14:
			step(p, "kill", pick(d.rng, "SIGKILL", "SIGTERM", "SIGUSR1"))
			sharing = slices.Delete(sharing, i, i+1)
			if p == opener {
				f.discards = replacing && !isOutput
			}
		default:
			if n == 14 {
				step(p, "close")
			}
			step(p, "exit")
			sharing = slices.Delete(sharing, i, i+1)
		}
	}
	return f
}

// shareDescriptor has a tree of processes write a file, and kills some of them.
func (d *differential) shareDescriptor() {
	name := d.randomFile()
	if name == "" || d.rng.IntN(3) == 0 {
		name = d.unusedName()
	}
	old, _ := os.Stat(path.Join(d.local, name))
	f := d.randomFamily(old)
	description := fmt.Sprintf("share %s: %s", name, strings.Join(f.steps, "; "))
	if f.discards {
		d.note("%s -> discarded", description)
		_, err := f.run(d.hosts[d.current].path(name)) // the writes of survivors fail
		require.NoError(d.t, err)
	} else {
		d.apply(operation{description, func(root string) (string, error) { return f.run(path.Join(root, name)) }})
	}
	d.apply(readOperation(name))
	d.changeHost()
	d.apply(readOperation(name))
}

// failBucket makes the bucket fail during an operation. A passing fault must not change the result. A denial may
// fail the operation, but must not look like anything else.
func (d *differential) failBucket() {
	d.compareBucket() // an upload without an answer would delay the file's next one by a minute
	op := pick(d.rng, operation{"walk", walk}, readOperation(d.randomPath(true)), readOperation(d.randomPath(false)))
	refusals := []s3test.Failure{s3test.Unavailable, s3test.Expired, s3test.UnknownKey}
	others := []s3test.Failure{
		s3test.Internal, s3test.Reset, s3test.Stall, s3test.Trickle, s3test.Truncate, s3test.Malformed, s3test.NoRoute,
		s3test.Denied,
	}
	failure := pick(d.rng, pick(d.rng, refusals, others)...)
	if slices.Contains(refusals, failure) && d.rng.IntN(2) == 0 {
		op = d.randomOperation(false)
	}
	outlastMaxAge()

	want := outcome(op.run(d.local))
	d.note("while the bucket is %s, %s -> %.100s", failure, op.name, want)
	d.bucket.server.SetFaults(s3test.Faults{Failure: failure})
	recovered := make(chan struct{})
	time.AfterFunc(100*time.Millisecond, func() {
		d.bucket.server.SetFaults(s3test.Faults{})
		close(recovered)
	})
	got := outcome(op.run(d.hosts[d.current].dir))
	<-recovered
	if failure != s3test.Denied || got != syscall.EACCES.Error() {
		require.Equal(d.t, want, got, "%s while the bucket is %s", op.name, failure)
	}
	d.compareBucket()
}

// replaceOutside replaces an object that the mount has just read, and then renames or edits its file. The newer
// bytes must survive, as if the two changes had happened in one order or the other.
func (d *differential) replaceOutside() {
	name := d.randomFile()
	if name == "" {
		return
	}
	d.compareBucket()
	d.apply(readOperation(name))
	newer := fmt.Sprint("written outside ", d.rng.Uint32())
	d.note("replace %s in the bucket", name)
	d.bucket.Put(name, []byte(newer))
	if d.rng.IntN(3) == 0 {
		d.editReplaced(name, newer)
	} else {
		d.renameReplaced(name, newer)
	}
	outlastMaxAge()
	d.compareBucket()
	d.apply(operation{"walk", walk})
}

// renameReplaced renames a file whose object is newer than the mount knows, or the directory that has it.
func (d *differential) renameReplaced(name, newer string) {
	from := name
	refusal := syscall.ESTALE
	if dir := path.Dir(name); dir != "." && d.rng.IntN(2) == 0 {
		from = dir
		refusal = syscall.EIO
	}
	to := d.unusedName()
	rename := func(root string) error { return syscall.Rename(path.Join(root, from), path.Join(root, to)) }
	d.note("rename %s %s", from, to)
	m := d.hosts[d.current]
	if err := rename(m.dir); err != nil {
		// The cluster has no cached copy of the version that it knows. It may have copied other files by then.
		require.ErrorIs(d.t, err, refusal)
		require.NoError(d.t, os.RemoveAll(m.path(to)))
		require.NoError(d.t, d.flush())
		writeFile(d.t, path.Join(d.local, name), newer)
		return
	}
	require.NoError(d.t, d.flush())
	require.NoError(d.t, rename(d.local))
	if _, stayed := d.bucket.Get(name); !stayed {
		name = to + name[len(from):]
	}
	writeFile(d.t, path.Join(d.local, name), newer)
}

// editReplaced changes a part of a file whose object is newer than the mount knows. The edit must either apply to
// the newer object, or be reported as a conflict.
func (d *differential) editReplaced(name, newer string) {
	flags := pick(d.rng, 0, os.O_APPEND)
	edit := func(root string) error {
		_, err := withFile(path.Join(root, name), flags, func(f *os.File) error {
			_, err := f.WriteString("edit")
			return err
		})
		return err
	}
	d.note("edit %s with flags %#x", name, flags)
	writeFile(d.t, path.Join(d.local, name), newer)
	if err := edit(d.hosts[d.current].dir); err != nil {
		require.ErrorIs(d.t, err, syscall.ESTALE)
		return
	}
	if err := d.flush(); err != nil {
		require.ErrorContains(d.t, err, "changed outside kvd")
		d.discard(name)
		return
	}
	require.NoError(d.t, edit(d.local))
}

// randomFile returns the path of a regular file, or "" if there is none.
func (d *differential) randomFile() string {
	files := slices.DeleteFunc(d.existing(), func(name string) bool {
		info, err := os.Lstat(path.Join(d.local, name))
		require.NoError(d.t, err)
		return !info.Mode().IsRegular()
	})
	if len(files) == 0 {
		return ""
	}
	return pick(d.rng, files...)
}

// unusedName returns a name that the root directory does not have.
func (d *differential) unusedName() string {
	for name := d.randomName(); ; name += "+" {
		if _, err := os.Lstat(path.Join(d.local, name)); errors.Is(err, fs.ErrNotExist) {
			return name
		}
	}
}

func readOperation(name string) operation {
	return operation{"read " + name, func(root string) (string, error) {
		data, err := os.ReadFile(path.Join(root, name))
		return summary(data), err
	}}
}
