package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/app/local/node"
	"github.com/kvd-io/kvd/app/mount"
	"github.com/kvd-io/kvd/client"
)

// A backend is what serves a mount's source: a cluster, the local cache or a writer.
type backend struct {
	config client.Config
	dial   func(context.Context, client.Config) (*client.Client, error)
	// failed, which may be nil, delivers an error if the mount needs a new serving process.
	failed <-chan error
	// close releases the backend after its client. left says that another process goes on serving the mount.
	close func(left bool) error
}

// The following functions open a backend, and adapt the mount's configuration to it.

func (s *mountSettings) openCluster(
	_ context.Context, source string, _ mount.Point, cfg *mount.Config,
) (backend, error) {
	if err := s.credentials.Load(cfg.Logger); err != nil {
		return backend{}, usageError{err}
	}
	b := backend{config: s.cluster, dial: client.Dial, close: func(bool) error { return nil }}
	s.credentials.Apply(&b.config)
	b.config.Namespace, cfg.Prefix = splitSource(source)
	b.config.Writable = s.acceptsWrites()
	return b, nil
}

func (s *mountSettings) openCache(
	ctx context.Context, url string, point mount.Point, cfg *mount.Config,
) (backend, error) {
	if err := s.adaptToLocal(point, cfg); err != nil {
		return backend{}, err
	}
	handle, err := local.Open(ctx, url, local.Options{User: cfg.Name, TTL: cfg.TTL, Confined: cfg.AllowOther})
	if err != nil {
		return backend{}, err
	}
	cfg.Written = handle.Written()
	failed := make(chan error, 1)
	context.AfterFunc(handle.Lost(), func() { failed <- context.Cause(handle.Lost()) })
	release := func(bool) error {
		handle.Close()
		return nil
	}
	return backend{dial: handle.Dial, failed: failed, close: release}, nil
}

func (s *mountSettings) openWriter(
	ctx context.Context, url string, point mount.Point, cfg *mount.Config,
) (backend, error) {
	if err := s.adaptToLocal(point, cfg); err != nil {
		return backend{}, err
	}
	uploads, _ := local.UploadsPath(local.LocationOf(url)) // without a home, there are none
	if point.CoversParentOf(uploads) && s.writeBack {
		return backend{}, usageError{fmt.Errorf("keep the files that await upload in %s: that is inside the mount point; "+
			"set XDG_DATA_HOME to another directory", uploads)}
	}
	out := local.Readdressing(os.Stderr, url)
	cfg.Logger = mountLoggerTo(out)
	cfg.WriteThrough = !s.writeBack
	writer := node.WriterConfig{
		URL:       url,
		WriteBack: true,
		Mount:     point.String(),
		TTL:       cfg.TTL,
		Confined:  cfg.AllowOther,
		Log:       out,
	}
	// The writes that a write-back mount has left could overtake those of a mount that writes through.
	isEarlier := func(u local.Uploads) bool { return u.Path == uploads }
	if !s.writeBack && slices.ContainsFunc(local.AllUploads(), isEarlier) {
		earlier, err := node.StartWriter(ctx, writer)
		if err == nil {
			err = finishUploads(ctx, earlier, writer)
		}
		if err != nil {
			return backend{}, fmt.Errorf("finish the uploads of an earlier mount: %w", err)
		}
	}
	writer.WriteBack = s.writeBack
	w, err := node.StartWriter(ctx, writer)
	if err != nil {
		return backend{}, err
	}
	release := func(left bool) error {
		if left || !s.writeBack {
			return w.Close()
		}
		return finishUploads(ctx, w, writer)
	}
	return backend{
		config: w.Config(),
		dial:   client.Dial,
		failed: w.Failed(),
		close:  release,
	}, nil
}

// adaptToLocal makes the changes that all mounts without a cluster need.
func (s *mountSettings) adaptToLocal(point mount.Point, cfg *mount.Config) error {
	if dir := os.Getenv(local.DirVariable); dir != "" && point.CoversParentOf(dir+"/") {
		return usageError{fmt.Errorf("use the local cache in %s: it is inside the mount point; %s", dir, local.DirRemedy)}
	}
	// The kernel caches what the client has cached, so each gets half of the time.
	ttl := cmp.Or(cfg.TTL, mount.DefaultTTL(s.acceptsWrites()))
	cfg.TTL = max(ttl/2, time.Nanosecond)
	cfg.Private = true
	cfg.Logger.Info(local.Notice)
	return nil
}

// finishUploads stops a write-back writer once the origin has its writes, and removes it. running is as in
// flushCluster.
func finishUploads(running context.Context, w *node.Writer, cfg node.WriterConfig) error {
	err := flushCluster(running, w.Config(), cfg.Log)
	if err == nil {
		return w.Remove()
	}
	uploads := local.Uploads{Record: local.Record{URL: cfg.URL, Mount: cfg.Mount}}
	err = fmt.Errorf("%s\nThe data is kept in %s. To continue the upload, or to use kvctl, %s",
		local.Readdress(err.Error(), cfg.URL), w.Path(), uploads.Remedy())
	return errors.Join(err, w.Close())
}

// warnOfUploads reports the write-back mounts whose files a mount of url would miss. It does not upload them, because
// they may need other credentials. A writable mount continues the uploads to its own location.
func (s *mountSettings) warnOfUploads(url string, out io.Writer) {
	continued, _ := local.UploadsPath(local.LocationOf(url))
	for _, uploads := range local.UploadsTo(url) {
		if uploads.Path != continued || !s.acceptsWrites() {
			fmt.Fprintln(out, "warning: files may be missing or outdated:", uploads.Warning())
		}
	}
}
