package main

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/cmd/internal/ownuser"
	"github.com/kvd-io/kvd/cmd/kvd-s3/internal/s3gateway"
	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/compat"
	"github.com/kvd-io/kvd/internal/sdk/admin"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

const (
	// shutdownTimeout is less than the 30 s that Kubernetes allows by default.
	shutdownTimeout = 25 * time.Second
	// ballastBytes is the least that is allocated between garbage collections. Each small object is
	// a new allocation, and the live heap is so small that one would start every 30 requests.
	ballastBytes = 32 << 20
)

// refusal answers other users of a gateway that has no authentication.
const refusal = "this kvd-s3 belongs to another user and admits nobody else; " +
	"run your own, or ask its owner to start it with --token-file or --gateway-key-file"

type settings struct {
	listen, metricsListen string
	tlsCert, tlsKey       string
	exportFile            string
	insecure              bool
	allowPlaintext        bool
	skipInvalid           bool
	allowedHosts          []string
	maxRequests           int
	gatewayKeyFile        string
	credentials           cliflags.Credentials
	client                core.Config
}

func (s *settings) addFlags(fs *pflag.FlagSet) {
	fs.SortFlags = false
	fs.StringVar(&s.listen, "listen", "127.0.0.1:7480", "address on which to serve S3")
	fs.StringVar(&s.tlsCert, "tls-cert", "", "serve HTTPS with this PEM certificate, which is reloaded when it changes")
	fs.StringVar(&s.tlsKey, "tls-key", "", "private key for --tls-cert")
	fs.StringVar(&s.metricsListen, "http-listen", "", "address on which to serve /metrics and /healthz (default: none)")
	fs.StringVar(&s.exportFile, "export-file", "",
		"write the export line, which contains the secret key, to this file instead of standard output")
	fs.IntVar(&s.maxRequests, "max-requests", s3gateway.DefaultMaxRequests,
		"requests in progress beyond which clients are told to slow down")
	fs.BoolVar(&s.skipInvalid, "skip-invalid", false, "omit names that kvd cannot serve from listings, instead of failing")
	cliflags.Group(fs, "Access", func() {
		fs.StringVar(&s.gatewayKeyFile, "gateway-key-file", "",
			"file containing the key with which a shared gateway accepts credentials for any token")
		fs.BoolVar(&s.insecure, "insecure", false, "without a token or a gateway key, admit anyone")
		fs.BoolVar(&s.allowPlaintext, "allow-plaintext", false,
			"serve other hosts without TLS although the cluster uses it, as behind a proxy that adds TLS")
		fs.StringSliceVar(&s.allowedHosts, "allowed-hosts", nil,
			`further DNS names under which to serve requests without authentication, or "*"`)
	})
	cliflags.Group(fs, "Cluster", func() {
		cliflags.EndpointsVar(fs, &s.client.Endpoints,
			"addresses of one or more nodes (KVD_ENDPOINTS)")
		fs.StringVar(&s.client.Transport, "transport", kvd.TransportAuto,
			"how to read values: auto, verbs, shm, tcp or grpc")
		fs.BoolVar(&s.client.RequireRDMA, "require-rdma", false,
			"fail requests unless the nodes can be read through an RDMA device")
	})
	cliflags.Group(fs, "Cluster security", func() { s.credentials.Define(fs) })
}

// serve runs the gateway until ctx is done or the process is told to stop.
func (s *settings) serve(ctx context.Context, stdout io.Writer) error {
	ctx, stop := signal.NotifyContext(ctx, syscall.SIGINT, syscall.SIGTERM)
	defer stop()
	ballast := make([]byte, ballastBytes) // never touched, so it takes no memory itself
	defer runtime.KeepAlive(ballast)
	log := slog.New(slog.NewTextHandler(os.Stderr, nil))
	registry := prometheus.NewRegistry()
	registry.MustRegister(collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	cfg, err := s.config(log, registry)
	if err != nil {
		return err
	}
	waitsForUploads, err := core.WaitsForUploads(os.Getenv)
	if err != nil {
		return err
	}
	listener, url, err := s.openListener(cfg)
	if err != nil {
		return err
	}
	defer func() { _ = listener.Close() }()
	var metricsListener net.Listener
	if s.metricsListen != "" {
		metricsListener, err = net.Listen("tcp", s.metricsListen)
		if err != nil {
			return fmt.Errorf("%w; choose another --http-listen", err)
		}
		defer func() { _ = metricsListener.Close() }()
	}
	if err := s.export(stdout, url, cfg.Keyring); err != nil {
		return err
	}

	gateway := s3gateway.New(cfg)
	defer gateway.Close()
	failed := make(chan error, 3)
	go func() { failed <- gateway.Serve(listener) }()
	if metricsListener != nil {
		go func() { failed <- serveMetrics(metricsListener, registry) }()
	}
	log.Info("serving S3", "url", url, "endpoints", cfg.Client.Endpoints, "authenticated", !cfg.Keyring.Open())
	go func() {
		switch err := s.checkCluster(ctx, cfg.Client); {
		case errors.Is(err, compat.ErrVersion):
			failed <- err
		case err != nil && ctx.Err() == nil:
			// This is only a warning, because a sidecar may start before the cluster does.
			log.Warn("cannot list the namespaces; if this lasts, check --endpoints, --ca and --token-file, "+
				"and run kvctl cluster health", "error", err)
		}
	}()
	select {
	case err = <-failed:
	case <-ctx.Done():
	}
	stop() // a second signal ends the process
	shutdownCtx, cancel := context.WithTimeout(context.Background(), shutdownTimeout)
	defer cancel()
	if gateway.Shutdown(shutdownCtx) != nil {
		log.Warn("stopped with requests in progress")
	}
	if err == nil && waitsForUploads {
		return gateway.AwaitUploads(context.Background())
	}
	return err
}

func (s *settings) config(log *slog.Logger, registry *prometheus.Registry) (s3gateway.Config, error) {
	cfg := s3gateway.Config{Client: s.client, MaxRequests: s.maxRequests, Logger: log, Registry: registry}
	cfg.SkipInvalid = s.skipInvalid
	cfg.AllowedHosts = append([]string{s.listen}, s.allowedHosts...)
	if s.maxRequests < 1 {
		return cfg, errors.New("--max-requests must be positive")
	}
	if err := s.credentials.Load(log); err != nil {
		return cfg, err
	}
	s.credentials.Apply(&cfg.Client)
	cfg.Client.Logger = log
	for _, file := range []string{s.gatewayKeyFile, s.tlsKey} {
		if why := core.SecretFileWarning(file); file != "" && why != "" {
			log.Warn(why)
		}
	}
	var err error
	cfg.Keyring, err = loadKeyring(cfg.Client, s.gatewayKeyFile)
	if err != nil {
		return cfg, err
	}
	cfg.Keyring.Reuse(exportedSecret(s.exportFile))
	err = cfg.Client.WithDefaults().Validate()
	return cfg, cliflags.WithRemedy(err, cfg.Client.Namespace)
}

// exportedSecret returns the secret key in the --export-file of an earlier process, or "". A job has read
// that file once, and must outlive a restart of its sidecar.
func exportedSecret(path string) string {
	if info, err := os.Stat(path); err != nil || !info.Mode().IsRegular() {
		return ""
	}
	line, _ := os.ReadFile(path)
	_, secret, _ := strings.Cut(string(line), "AWS_SECRET_ACCESS_KEY=")
	return strings.TrimSpace(secret)
}

// checkCluster returns why requests would fail. Clients often cannot tell: their first request is
// a HEAD, whose response has no message.
func (s *settings) checkCluster(ctx context.Context, cfg core.Config) error {
	a, err := admin.Dial(cfg.Config)
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	_, err = a.Namespaces(ctx)
	if s.gatewayKeyFile != "" && errors.Is(err, kvd.ErrUnauthenticated) {
		return nil // callers bring their own tokens
	}
	return cliflags.WithRemedy(err, cfg.Namespace)
}

// openListener returns the listener for S3 requests and its URL.
func (s *settings) openListener(cfg s3gateway.Config) (net.Listener, string, error) {
	tlsConfig, err := s.serverTLS()
	if err != nil {
		return nil, "", err
	}
	addr, err := net.ResolveTCPAddr("tcp", s.listen)
	if err != nil {
		return nil, "", fmt.Errorf("invalid --listen: %w", err)
	}
	private := cfg.Keyring.Open() && !s.insecure
	if private && !addr.IP.IsLoopback() {
		return nil, "", fmt.Errorf(
			"refusing to listen on %s without authentication: anyone who can connect could read and write "+
				"every namespace; pass --token-file, --gateway-key-file or --insecure", s.listen)
	}
	if cfg.Client.TLS != nil && tlsConfig == nil && !addr.IP.IsLoopback() && !s.allowPlaintext {
		return nil, "", fmt.Errorf(
			"refusing to listen on %s without TLS: the data that the cluster encrypts would cross the network "+
				"unencrypted; pass --tls-cert and --tls-key, or --allow-plaintext", s.listen)
	}
	var l net.Listener
	if private {
		l, err = ownuser.Listen("tcp", addr.String(), refusal)
	} else {
		l, err = net.ListenTCP("tcp", addr)
	}
	if err != nil {
		return nil, "", fmt.Errorf("%w; choose another --listen", err)
	}
	host, _, _ := net.SplitHostPort(s.listen) // checked above
	if addr.IP == nil || addr.IP.IsUnspecified() {
		host = "127.0.0.1"
	}
	host = net.JoinHostPort(host, strconv.Itoa(l.Addr().(*net.TCPAddr).Port))
	if tlsConfig == nil {
		return l, "http://" + host, nil
	}
	return tls.NewListener(l, tlsConfig), "https://" + host, nil
}

func (s *settings) serverTLS() (*tls.Config, error) {
	switch {
	case s.tlsCert == "" && s.tlsKey == "":
		return nil, nil
	case s.tlsCert == "" || s.tlsKey == "":
		return nil, errors.New("--tls-cert and --tls-key must be set together")
	}
	// The SDK's loader reloads the files when they change.
	loader, err := core.LoadTLS(kvd.TLSFiles{Cert: s.tlsCert, Key: s.tlsKey})
	if err != nil {
		return nil, err
	}
	return &tls.Config{
		MinVersion:     tls.VersionTLS12,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return loader.GetClientCertificate(nil) },
	}, nil
}

// export prints the shell command that points clients at the gateway.
func (s *settings) export(stdout io.Writer, url string, keyring *s3gateway.Keyring) error {
	// boto3 reads only AWS_DEFAULT_REGION, and most other clients only AWS_REGION.
	line := fmt.Sprintf("export AWS_ENDPOINT_URL=%s AWS_REGION=%s AWS_DEFAULT_REGION=%[2]s", url, s3gateway.Region)
	// kvd's own clients would otherwise take the gateway for another service than the cluster's.
	line += " " + core.UseClusterStoreVariable + "=1"
	if s.tlsCert == "" {
		line += " AWS_ALLOW_HTTP=true" // for clients built on Rust's object_store
	}
	if credentials, ok := keyring.Credentials(); ok {
		line += " " + credentialVariables(credentials)
	}
	if s.exportFile == "" {
		_, err := fmt.Fprintln(stdout, line)
		return err
	}
	if err := writeSecret(s.exportFile, line+"\n"); err != nil {
		return fmt.Errorf("write --export-file: %w", err)
	}
	return nil
}

// writeSecret writes a file that only its owner and its group can read, even if it exists already.
// The group may, because the containers of a pod share one.
func writeSecret(path, secret string) error {
	const mode = 0o640
	info, err := os.Stat(path)
	if err == nil && info.Mode().IsRegular() && info.Mode().Perm()&0o007 != 0 {
		if err := os.Chmod(path, info.Mode().Perm()&mode); err != nil {
			return err
		}
	}
	return os.WriteFile(path, []byte(secret), mode)
}

func serveMetrics(l net.Listener, registry *prometheus.Registry) error {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /healthz", func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "ok\n") })
	server := &http.Server{Handler: mux, ReadHeaderTimeout: 10 * time.Second}
	return server.Serve(l)
}
