package origin

import (
	"errors"
	"io/fs"
	"os"
	"path"
	"syscall"

	"golang.org/x/sys/unix"
)

// A write replaces a file with a new one, which would have the permissions of any new file. A private file
// would then become public when it is rewritten or renamed, and a script could no longer be run. The new file
// therefore takes the permissions of the one that it replaces, or else of the one that it is a copy of.

// aclAttribute is the extended attribute in which Linux keeps an access control list.
const aclAttribute = "system.posix_acl_access"

const (
	groupBits   fs.FileMode = 0o070
	otherBits   fs.FileMode = 0o007
	readBits    fs.FileMode = 0o444
	executeBits fs.FileMode = 0o111
)

// KeepPrivate denies other users access to the files and directories that the origin creates, whatever
// the umask. It has no effect in a bucket. Call it before any other method.
func (o *Origin) KeepPrivate() {
	if d, isDir := o.driver.(*dirDriver); isDir {
		d.umask = groupBits | otherBits
	}
}

// dirMode returns the mode with which the driver creates a directory.
func (d *dirDriver) dirMode() fs.FileMode { return fs.ModePerm &^ d.umask }

// permissions say who may use a file.
type permissions struct {
	mode     fs.FileMode // a file's lacks the set-user-ID and set-group-ID bits, which new contents must not get
	uid, gid int
	acl      []byte // nil if the file has none
}

// permissionsOf returns the permissions of the file at key, or nil if there is none.
func (d *dirDriver) permissionsOf(root *os.Root, key string) (*permissions, error) {
	if key == "" {
		return nil, nil
	}
	f, err := d.openRegular(root, key)
	if errors.Is(err, ErrNotFound) || errors.Is(err, ErrInvalidKey) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer f.Close()
	return readPermissions(f)
}

func readPermissions(f *os.File) (*permissions, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	st := info.Sys().(*syscall.Stat_t)
	p := &permissions{mode: info.Mode().Perm(), uid: int(st.Uid), gid: int(st.Gid)}
	if info.IsDir() {
		p.mode |= info.Mode() & (fs.ModeSetgid | fs.ModeSticky)
	}
	acl := make([]byte, 4096)
	if n, err := unix.Fgetxattr(int(f.Fd()), aclAttribute, acl); err == nil {
		p.acl = acl[:n]
	}
	return p, nil
}

// permissionsFor returns the permissions of the file that w makes, or nil for those of any new file.
func (d *dirDriver) permissionsFor(root *os.Root, w Write) (*permissions, error) {
	if isTemp(w.Key) {
		// It lies at the top of the origin, but may have the contents of a file in a private directory.
		const unchanged = -1
		return &permissions{mode: 0o600, uid: unchanged, gid: unchanged}, nil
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
	replaced.mode |= source.mode & executeBits
	for _, class := range []fs.FileMode{groupBits, otherBits} {
		if source.mode&class&readBits == 0 {
			replaced.mode &^= class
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
	if errors.Is(err, ErrNotFound) || errors.Is(err, ErrInvalidKey) {
		return root.MkdirAll(dir, d.dirMode())
	}
	if err != nil {
		return err
	}
	defer original.Close()
	p, err := readPermissions(original)
	if err != nil {
		return err
	}
	p.mode |= 0o700 // the node has yet to fill it
	if err := d.makeDir(root, path.Dir(dir), path.Dir(source)); err != nil {
		return err
	}
	err = root.Mkdir(dir, p.mode.Perm())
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
	return p.apply(made)
}

// apply gives f the permissions, as far as the node's user may and the file system has them.
func (p *permissions) apply(f *os.File) error {
	mode := p.mode
	if f.Chown(-1, p.gid) != nil {
		// The file now belongs to another group, which must get no more than everyone does.
		mode &^= groupBits &^ ((mode & otherBits) << 3)
	}
	if p.acl != nil {
		_ = unix.Fsetxattr(int(f.Fd()), aclAttribute, p.acl, 0) // the same file system had one
	} else {
		_ = unix.Fremovexattr(int(f.Fd()), aclAttribute) // it may have inherited one from its directory
	}
	err := f.Chmod(mode)
	_ = f.Chown(p.uid, -1) // only root may
	if errors.Is(err, errors.ErrUnsupported) || errors.Is(err, fs.ErrPermission) {
		return nil // the file system has one mode for all files, as most FUSE and SMB mounts do
	}
	return err
}
