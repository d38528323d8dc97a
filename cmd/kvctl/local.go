package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/kvd-io/kvd/app/local"
	"github.com/kvd-io/kvd/client"
)

var (
	// writeCommands change objects.
	writeCommands = []string{"put", "del", "cp", "mv", "load"}
	// sourceCommands are those of writeCommands that need an object to exist.
	sourceCommands = []string{"del", "cp", "mv"}
	// uploadCommands act on changes that the origin lacks, which only a cluster has. They never run locally, where
	// they would succeed in a shell that merely lacks KVD_ENDPOINTS.
	uploadCommands = []string{"flush", "resolve"}
)

// isLocal reports whether the command acts on a URL without a cluster. Only the configuration decides that.
func (s *settings) isLocal() bool {
	// Credentials without endpoints are for the node on this host, even while that is down.
	configured := s.command.Flags().Changed("endpoints") || os.Getenv("KVD_ENDPOINTS") != "" ||
		s.clusterID != "" || s.rdma || s.credentials.Given() || s.dialer != nil
	return client.IsURL(s.namespace) && !configured && !s.actsOnUploads()
}

func (s *settings) actsOnUploads() bool { return slices.Contains(uploadCommands, s.command.Name()) }

// withLocalClient is withStreamingClient for a host without a cluster.
func (s *settings) withLocalClient(ctx context.Context, f func(context.Context, *client.Client) error) error {
	for _, uploads := range local.UploadsTo(s.namespace) {
		s.warnings.Warn("files may be missing or outdated: " + uploads.Warning())
	}
	if slices.Contains(writeCommands, s.command.Name()) {
		return s.withWriter(ctx, f)
	}
	handle, err := s.openCache(ctx)
	if err != nil {
		return err
	}
	err = s.withHandle(ctx, handle, f)
	revision := s.command.Flags().Lookup("revision")
	if revision != nil && !revision.Changed && s.command.Name() != "warm" && local.MayBeOutage(err) {
		return fmt.Errorf("%w; %s", err, local.OutageRemedy(s.namespace))
	}
	return err
}

func (s *settings) openCache(ctx context.Context) (*local.Handle, error) {
	return local.Open(ctx, s.namespace, local.Options{User: fmt.Sprintf("kvctl@%s:%d", local.Host(), os.Getpid())})
}

// adminConfig returns the configuration for a command that manages the cluster or, given a URL and no cluster, the
// local cache. The caller must call release afterwards.
func (s *settings) adminConfig(ctx context.Context) (cfg client.Config, release func(), err error) {
	if !s.isLocal() {
		return s.config(), func() {}, nil
	}
	handle, err := s.openCache(ctx)
	if err != nil {
		return client.Config{}, nil, err
	}
	return handle.Configure(s.config()), handle.Close, nil
}

// withHandle calls f with a client of handle, which it closes.
func (s *settings) withHandle(
	ctx context.Context, handle *local.Handle, f func(context.Context, *client.Client) error,
) error {
	defer handle.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(handle.Lost(), cancel)()
	c, err := handle.Dial(ctx, s.config())
	if err == nil {
		defer func() { _ = c.Close() }()
		err = f(ctx, c)
	}
	if err != nil && handle.Lost().Err() != nil {
		return fmt.Errorf("%w: %w; run the command again", client.ErrUnavailable, context.Cause(handle.Lost()))
	}
	return err
}

// withWriter calls f with a writer of its own, and waits until the origin has the changes.
func (s *settings) withWriter(ctx context.Context, f func(context.Context, *client.Client) error) error {
	// A writer would create a missing directory.
	dir, isDir := strings.CutPrefix(local.LocationOf(s.namespace).Path, "file://")
	if isDir && slices.Contains(sourceCommands, s.command.Name()) {
		if _, err := os.Stat(dir); errors.Is(err, os.ErrNotExist) {
			return fmt.Errorf("%s: %w: the directory %s does not exist", s.command.Name(), client.ErrNotFound, dir)
		}
	}
	handle, err := local.OpenWriter(ctx, s.namespace)
	if err != nil {
		return err
	}
	return s.withHandle(ctx, handle, func(ctx context.Context, c *client.Client) error {
		out := s.command.OutOrStdout()
		var result bytes.Buffer // which would claim success too early
		s.command.SetOut(&result)
		s.flushWriter = func() error {
			flushing, cancel := s.waitContext(s.command)
			defer cancel()
			defer context.AfterFunc(handle.Lost(), cancel)()
			if err := c.Flush(flushing, nil, nil); err != nil {
				return fmt.Errorf("upload to the origin: %w; kvd does not try again, so run the command again", err)
			}
			return nil
		}
		if err := f(ctx, c); err != nil {
			return err
		}
		if err := s.flushWriter(); err != nil {
			return err
		}
		_, err := result.WriteTo(out)
		return err
	})
}

// barrier keeps the command's later changes from reaching the origin before its earlier ones. A cluster uploads
// them in that order by itself. A local writer does not, because it expects its client to wait for each.
func (s *settings) barrier() error {
	if s.flushWriter == nil {
		return nil
	}
	return s.flushWriter()
}

// settle is the writethrough.Settler of a command that has a writer of its own.
func (s *settings) settle(_ context.Context, _ []byte, _ time.Time, err error) error {
	if err != nil {
		return err
	}
	return s.barrier()
}

// readdressed is an error whose remedies name a URL.
type readdressed struct {
	error
	url string
}

func (r readdressed) Error() string { return local.Readdress(r.error.Error(), r.url) }
func (r readdressed) Unwrap() error { return r.error }
