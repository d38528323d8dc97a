package core

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/clientname"
	"github.com/kvd-io/kvd/internal/base/objecturl"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/storeenv"
	"github.com/kvd-io/kvd/internal/sdk/conn"
	"github.com/kvd-io/kvd/internal/sdk/session"
	"github.com/kvd-io/kvd/rdma"
	"github.com/kvd-io/kvd/rdma/shm"
)

// Config configures a Client. It adds to the public settings those that only kvd's programs and tests have.
type Config struct {
	kvd.Config
	Params

	// Direct, if set, makes the Client write straight to an origin, and takes the place of Endpoints.
	Direct *DirectConfig
	// Providers lists the available transports in order of preference. The default is shm, verbs
	// and tcp. Client.Close closes each rdma.Initiator that the Client created from these
	// providers.
	Providers []rdma.Provider
	// Timeline, if set, makes the Client stand in for the one that was opened on it, so
	// that it is fenced whenever that one would be. It is for programs that dial again on behalf of a
	// job that keeps running.
	Timeline kvd.Timeline
	// Requester is the ID under which the process has registered with its host's local cache, which then uses
	// that process's credentials for the origin. Leave it empty for a cluster.
	Requester string
	// Env, if set, is the environment of the user whose URL the Client opens. The Client changes nothing if
	// that names another service for the URL than the cluster uses.
	Env storeenv.Env
	// OriginTimeout, if not zero, is how long a node may wait for the origin without progress before a lookup,
	// read or listing fails. CallTimeout does not limit that wait, because a job should outlast a slow origin.
	OriginTimeout time.Duration
}

// LocalEndpoint stands for the address of the local cache in Config.Endpoints.
const LocalEndpoint = conn.LocalEndpoint

// WithDefaults returns a copy of c with defaults for its unset fields. Dial calls it automatically.
func (c Config) WithDefaults() Config {
	// A program may have split a list at its commas only. If this fails, Validate names the entry.
	if endpoints, err := parse.Words(strings.Join(c.Endpoints, ",")); err == nil {
		c.Endpoints = endpoints
	}
	c.Namespace = cmp.Or(c.Namespace, "default")
	if c.ClientName == "" {
		c.ClientName = defaultClientName()
	}
	c.Transport = cmp.Or(c.Transport, kvd.TransportAuto)
	if c.HostID == "" {
		c.HostID = shm.HostID()
	}
	c.DialTimeout = cmp.Or(c.DialTimeout, 30*time.Second)
	c.ConnectTimeout = cmp.Or(c.ConnectTimeout, 2*time.Second)
	c.CallTimeout = cmp.Or(c.CallTimeout, 5*time.Second)
	c.MaxAge = cmp.Or(c.MaxAge, time.Minute)
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	c.Params.setDefaults()
	c.ReadAheadBytes = cmp.Or(c.ReadAheadBytes, c.Machine.ClientBytes())
	return c
}

// Validate checks the configuration. Any error that it returns matches [kvd.ErrInvalid].
func (c Config) Validate() error {
	var errs []error
	// A mistyped URL was not meant for a cluster, so its error does not ask for one.
	if err := objecturl.CheckName(c.Namespace); err != nil {
		errs = append(errs, fmt.Errorf("%w namespace: %w", kvd.ErrInvalid, err))
	} else if len(c.Endpoints) == 0 && c.Direct == nil {
		return kvd.ErrNoCluster
	}
	if c.ReadAheadBytes < 0 {
		errs = append(errs, fmt.Errorf("%w: ReadAheadBytes must not be negative", kvd.ErrInvalid))
	}
	for _, e := range c.Endpoints {
		if _, _, err := parse.Address(e, 0); err != nil {
			errs = append(errs, fmt.Errorf("%w: endpoint %w; it must be host:port, such as node1:7400", kvd.ErrInvalid, err))
		}
	}
	if _, err := conn.ParseTimeline(c.Timeline); err != nil {
		errs = append(errs, err)
	}
	errs = append(errs, checkSize("cluster ID or transport", c.ClusterID, c.Transport))
	if _, err := c.waitsForUploads(); err != nil {
		errs = append(errs, err)
	}
	if c.Consistency > kvd.Stale {
		errs = append(errs, fmt.Errorf("%w: consistency %d must be Linearizable or Stale",
			kvd.ErrInvalid, c.Consistency))
	}
	for _, d := range []struct {
		name  string
		value time.Duration
	}{
		{"DialTimeout", c.DialTimeout}, {"ConnectTimeout", c.ConnectTimeout}, {"CallTimeout", c.CallTimeout},
		{"MaxAge", c.MaxAge},
	} {
		if d.value < 0 {
			errs = append(errs, fmt.Errorf("%w: %s %v must not be negative", kvd.ErrInvalid, d.name, d.value))
		}
	}
	for _, e := range c.Endpoints {
		if err := c.ConnConfig().CheckPlaintext(e); err != nil {
			errs = append(errs, err)
		}
	}
	if c.Token != "" && c.TokenFile != "" {
		errs = append(errs, fmt.Errorf("%w: both a token and a token file (%s) are set; use only one",
			kvd.ErrInvalid, c.TokenFile))
	}
	if c.RequireTLS && c.TLS == nil {
		errs = append(errs, fmt.Errorf("%w: RequireTLS is set but TLS is not configured", kvd.ErrInvalid))
	}
	return errors.Join(errs...)
}

// NamesCluster reports whether c has endpoints, or a setting that only a cluster can honor. If so, a URL is
// never served without a cluster.
func (c Config) NamesCluster() bool {
	hasCredentials := c.Token != "" || c.TokenFile != "" || c.TLS != nil || c.RequireTLS
	return len(c.Endpoints) > 0 || hasCredentials || c.ClusterID != "" || c.RequireRDMA
}

func defaultClientName() string {
	host, err := os.Hostname()
	if err != nil {
		host = "unknown"
	}
	name := fmt.Sprintf("%s@%s:%d", filepath.Base(os.Args[0]), host, os.Getpid())
	return clientname.WithJob(name, os.Getenv(clientname.JobVariable))
}

// ConnConfig returns the settings of the gRPC connections.
func (c Config) ConnConfig() conn.Config {
	return conn.Config{
		Endpoints:           c.Endpoints,
		ClusterID:           c.ClusterID,
		ConnectTimeout:      c.ConnectTimeout,
		Token:               c.Token,
		TokenFile:           c.TokenFile,
		AllowPlaintextToken: c.AllowPlaintextToken,
		TLS:                 c.TLS,
		RootCAs:             conn.ReloadCAs(c.CAFile, c.TLS),
		Requester:           c.Requester,
		Dialer:              c.Dialer,
		Connect:             c.Connect,
		Logger:              c.Logger,
	}
}

func (c Config) sessionConfig() session.Config {
	timeline, _ := conn.ParseTimeline(c.Timeline) // checked by Validate
	return session.Config{
		Config:              c.ConnConfig(),
		Namespace:           c.Namespace,
		Writable:            c.Writable,
		DerivedURL:          c.DerivedURL,
		Targets:             c.Targets,
		Timeline:            timeline,
		ClientName:          c.ClientName,
		Transport:           c.Transport,
		Providers:           c.Providers,
		HostID:              c.HostID,
		RequireRDMA:         c.RequireRDMA,
		RequireTLS:          c.RequireTLS,
		AllowPlaintextReads: c.AllowPlaintextReads,
		PoolBytes:           c.ReadAheadBytes + c.Machine.ClientBytes()/2, // the rest is for the reads in progress
		DialTimeout:         c.DialTimeout,
		CallTimeout:         c.CallTimeout,
		OriginTimeout:       c.OriginTimeout,
		StallTimeout:        c.StallTimeout,
		RetryMin:            c.RetryMin,
		RetryMax:            c.RetryMax,
		Machine:             c.Machine,
		Jitter:              c.Jitter,
		Clock:               c.Clock,
	}
}
