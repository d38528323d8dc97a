package datadir

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"

	"github.com/kvd-io/kvd/internal/base/fsutil"
)

const (
	// quarantineDir holds damaged data, in one subdirectory for each time that damage was found.
	quarantineDir = "damaged"
	// pendingDir is created when damage is detected. It exists until all of the node's files have
	// been moved into it.
	pendingDir     = quarantineDir + "/pending"
	quarantineFile = "damage.json"
	// obsoleteFile exists while the node's files are waiting to be deleted; see MarkObsolete.
	obsoleteFile = "obsolete"
)

// NodeFiles lists the files and subdirectories that hold a node's identity and data. Other files
// are never moved or deleted, because operators keep certificates and mount points in the data
// directory.
var NodeFiles = []string{
	IdentityFile, "joining", "nodes.json", "replicas.json", "boots.json", "diverged.json",
	"catalogs.json", "metadata.json", "trust.json", "issuer.json", "hits.json",
	"FORMAT", "SYNCED", "TORN", "log", "state", "values", "incoming",
}

// Quarantine describes damaged data that a node has moved into a subdirectory (see
// MoveToQuarantine). The identity fields are zero if the identity file was lost.
type Quarantine struct {
	Path        string   `json:"-"` // where the damaged data is; laid out like a data directory
	Reason      string   `json:"reason"`
	ClusterID   string   `json:"cluster_id"`
	NodeID      uint64   `json:"node_id"`
	Incarnation uint64   `json:"incarnation,string"`
	Peers       []string `json:"peers"` // last known addresses of the other nodes
}

// HasData reports whether a node may have stored data in the directory at path, including data that
// it has quarantined. It needs no lock.
func HasData(path string) bool {
	for _, name := range []string{IdentityFile, quarantineDir} {
		if _, err := os.Stat(filepath.Join(path, name)); !errors.Is(err, fs.ErrNotExist) {
			return true
		}
	}
	return false
}

// MarkDamaged durably records that the data must not be used again. It moves no files, because the
// storage engine may still be open. The next call to MoveToQuarantine moves them.
func (d *Dir) MarkDamaged(q Quarantine) error {
	if err := os.MkdirAll(filepath.Join(d.path, pendingDir), 0o700); err != nil {
		return invalid(err)
	}
	if err := d.sync(".", quarantineDir); err != nil {
		return err
	}
	return d.WriteJSON(filepath.Join(pendingDir, quarantineFile), q)
}

// MoveToQuarantine moves data that was marked as damaged into a subdirectory, so that the node
// starts without data. If a crash interrupts it, the next call finishes the move. It does nothing
// if the data is not marked.
func (d *Dir) MoveToQuarantine() error {
	if marked, err := d.exists(pendingDir); !marked {
		return err
	}
	pending := filepath.Join(d.path, pendingDir)
	for _, name := range NodeFiles {
		err := os.Rename(filepath.Join(d.path, name), filepath.Join(pending, name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return invalid(err)
		}
	}
	if err := d.sync(pendingDir, "."); err != nil {
		return err
	}
	earlier, err := d.Quarantined()
	if err != nil {
		return err
	}
	last := 0
	for _, q := range earlier {
		last, _ = strconv.Atoi(filepath.Base(q.Path))
	}
	if err := os.Rename(pending, filepath.Join(d.path, quarantineDir, fmt.Sprintf("%06d", last+1))); err != nil {
		return invalid(err)
	}
	return d.sync(quarantineDir)
}

// MarkObsolete durably records that the node's cluster no longer exists. The next call to
// DiscardObsolete deletes the node's files.
func (d *Dir) MarkObsolete() error { return d.WriteJSON(obsoleteFile, true) }

// DiscardObsolete deletes the NodeFiles if they are marked as obsolete. If a crash interrupts it,
// the next call finishes the work.
func (d *Dir) DiscardObsolete() error {
	if marked, err := d.exists(obsoleteFile); !marked {
		return err
	}
	for _, name := range NodeFiles {
		if err := os.RemoveAll(filepath.Join(d.path, name)); err != nil {
			return invalid(err)
		}
	}
	if err := d.sync("."); err != nil {
		return err
	}
	if err := d.Remove(obsoleteFile); err != nil {
		return err
	}
	// The removal of obsoleteFile must be durable before the node creates a new identity. If a
	// crash brought the file back, the next start would delete the node's new files too.
	return d.sync(".")
}

// Quarantined returns the directories of damaged data that MoveToQuarantine has created, oldest
// first.
func (d *Dir) Quarantined() (all []Quarantine, _ error) {
	entries, err := os.ReadDir(filepath.Join(d.path, quarantineDir))
	if err != nil && !fsutil.IsDamage(err) {
		return nil, invalid(err)
	}
	for _, entry := range entries {
		if _, err := strconv.Atoi(entry.Name()); err != nil {
			continue
		}
		name := filepath.Join(quarantineDir, entry.Name())
		var q Quarantine
		switch _, err := d.ReadJSON(filepath.Join(name, quarantineFile), &q); {
		case errors.Is(err, ErrDamaged), fsutil.IsDamage(err):
			q = Quarantine{Reason: err.Error()}
		case err != nil:
			return nil, err
		}
		q.Path = filepath.Join(d.path, name)
		all = append(all, q)
	}
	return all, nil
}

// WithQuarantined returns the data directory path, followed by those of its subdirectories that
// hold quarantined data. It does not need the directory's lock.
func WithQuarantined(path string) ([]string, error) {
	quarantined, err := (&Dir{path: path}).Quarantined()
	if err != nil {
		return nil, err
	}
	copies := []string{path}
	for _, q := range quarantined {
		copies = append(copies, q.Path)
	}
	return copies, nil
}

// KnownDamaged reports whether a node has found the data in path to be damaged or diverged.
func KnownDamaged(path string) bool {
	return slices.ContainsFunc([]string{pendingDir, quarantineFile, "diverged.json"}, func(name string) bool {
		_, err := os.Stat(filepath.Join(path, name))
		return err == nil
	})
}

// Size returns the total size of the files in bytes, ignoring those that cannot be inspected.
func (q Quarantine) Size() (total uint64) {
	_ = filepath.Walk(q.Path, func(_ string, info fs.FileInfo, err error) error {
		if err == nil {
			total += uint64(info.Size())
		}
		return nil
	})
	return total
}

// Delete removes the quarantined data. It removes the file that describes the data last, so that an
// interrupted call can be repeated.
func (q Quarantine) Delete() error {
	for _, name := range NodeFiles {
		if err := os.RemoveAll(filepath.Join(q.Path, name)); err != nil {
			return err
		}
	}
	return os.RemoveAll(q.Path)
}

func (d *Dir) sync(dirs ...string) error {
	for _, dir := range dirs {
		if err := fsutil.SyncDir(fsutil.Private, filepath.Join(d.path, dir)); err != nil {
			return invalid(err)
		}
	}
	return nil
}
