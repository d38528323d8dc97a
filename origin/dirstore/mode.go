package dirstore

import (
	"errors"
	"io/fs"
	"os"
	"path"

	"github.com/kvd-io/kvd/internal/base/fileperm"
	"github.com/kvd-io/kvd/origin"
)

// A write replaces a file with a new one, which would have the permissions of any new file. A private file
// would then become public when it is rewritten or renamed, and a script could no longer be run. The new file
// therefore takes the permissions of the one that it replaces, or else of the one that it is a copy of.

const (
	groupBits   fs.FileMode = 0o070
	otherBits   fs.FileMode = 0o007
	readBits    fs.FileMode = 0o444
	executeBits fs.FileMode = 0o111
)

// dirMode returns the mode with which the driver creates a directory.
func (d *dirDriver) dirMode() fs.FileMode { return fs.ModePerm &^ d.umask }

// permissionsOf returns the permissions of the file at key, or nil if there is none.
func (d *dirDriver) permissionsOf(root *os.Root, key string) (*fileperm.Permissions, error) {
	if key == "" {
		return nil, nil
	}
	f, err := d.openRegular(root, key)
	if errors.Is(err, origin.ErrNotFound) || errors.Is(err, origin.ErrInvalidKey) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return fileperm.Read(f)
}

// permissionsFor returns the permissions of the file that w makes, or nil for those of any new file.
func (d *dirDriver) permissionsFor(root *os.Root, w origin.Write) (*fileperm.Permissions, error) {
	if origin.IsTemp(w.Key) {
		// It lies at the top of the origin, but may have the contents of a file in a private directory.
		return fileperm.Private(), nil
	}
	replaced, err := d.permissionsOf(root, w.Key)
	if err != nil {
		return nil, err
	}
	source, err := d.permissionsOf(root, w.Source)
	if err != nil || source == nil {
		return replaced, err
	}
	if replaced == nil {
		return source, nil
	}
	// The source is usually a temporary file, whose mode its program could not set through kvd. It
	// must not widen the mode. If it is private, though, its contents must stay so.
	replaced.Mode |= source.Mode & executeBits
	for _, class := range []fs.FileMode{groupBits, otherBits} {
		if source.Mode&class&readBits == 0 {
			replaced.Mode &^= class
		}
	}
	return replaced, nil
}

// makeDir creates dir and its missing ancestors for a copy of a file in the directory source, which is "." if
// there is none. Each gets the permissions of its counterpart in source, because the files of a private
// directory usually have public modes, and its rename would otherwise expose them.
func (d *dirDriver) makeDir(root *os.Root, dir, source string) error {
	if _, err := root.Stat(dir); source == "." || !errors.Is(err, fs.ErrNotExist) {
		return root.MkdirAll(dir, d.dirMode())
	}
	original, err := openFile(root, source+"/.")
	if errors.Is(err, origin.ErrNotFound) || errors.Is(err, origin.ErrInvalidKey) {
		return root.MkdirAll(dir, d.dirMode())
	}
	if err != nil {
		return err
	}
	defer original.Close()
	p, err := fileperm.Read(original)
	if err != nil {
		return err
	}
	p.Mode |= 0o700 // the node has yet to fill it
	if err := d.makeDir(root, path.Dir(dir), path.Dir(source)); err != nil {
		return err
	}
	err = root.Mkdir(dir, p.Mode.Perm())
	if errors.Is(err, fs.ErrExist) {
		return nil // another write has made it
	}
	if err != nil {
		return err
	}
	made, err := openFile(root, dir+"/.")
	if err != nil {
		return err
	}
	defer made.Close()
	return p.Apply(made)
}

func (d *dirDriver) KeepPrivate() { d.umask = groupBits | otherBits }
