package cliflags

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"os"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/internal/api/kvd"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/sdk/core"
)

// variableAnnotation holds the name of the environment variable that a flag overrides.
const variableAnnotation = "variable"

// EndpointsVar defines --endpoints, which overrides KVD_ENDPOINTS.
func EndpointsVar(fs *pflag.FlagSet, p *[]string, usage string) {
	fs.StringSliceVar(p, "endpoints", nil, usage)
	bindVariable(fs, "endpoints", "KVD_ENDPOINTS")
}

// EnvStringVar defines a flag that overrides an environment variable.
func EnvStringVar(fs *pflag.FlagSet, p *string, name, variable, usage string) {
	fs.StringVar(p, name, "", usage)
	bindVariable(fs, name, variable)
}

// bindVariable makes [loadVariables] take the value of a flag from an environment variable. The variable does not
// become the flag's default, so the help is the same for every caller.
func bindVariable(fs *pflag.FlagSet, flag, variable string) {
	_ = fs.SetAnnotation(flag, variableAnnotation, []string{variable}) // the flag has just been defined
}

// loadVariables gives each flag that the command line has not set the value of its variable, unless the
// variable is empty.
func loadVariables(fs *pflag.FlagSet) (err error) {
	fs.VisitAll(func(f *pflag.Flag) {
		for _, variable := range f.Annotations[variableAnnotation] {
			text := withoutLineEnding(os.Getenv(variable))
			if f.Changed || text == "" {
				continue
			}
			if invalid := f.Value.Set(text); invalid != nil {
				err = errors.Join(err, Usagef("%s=%s: %w", variable, parse.Quote(text), invalid))
			}
		}
	})
	return err
}

// ErrTLSRequired reports a conflict between the flags of [Credentials].
var ErrTLSRequired = errors.New("--require-tls requires --tls or --ca")

// Credentials holds the TLS and token flags of a client.
type Credentials struct {
	tls        bool
	files      kvd.TLSFiles
	requireTLS bool
	plainReads bool

	tokenFile  string
	token      string // from KVD_TOKEN
	plainToken bool

	loaded *tls.Config // set by Load
}

// Define adds the flags to fs.
func (c *Credentials) Define(fs *pflag.FlagSet) {
	fs.BoolVar(&c.tls, "tls", false, "use TLS and verify servers with the system CAs (or set KVD_TLS=1)")
	bindVariable(fs, "tls", "KVD_TLS")
	EnvStringVar(fs, &c.files.CA, "ca", "KVD_CA", "use TLS with this PEM CA bundle (KVD_CA)")
	EnvStringVar(fs, &c.files.Cert, "cert", "KVD_CERT", "use TLS with this client certificate (KVD_CERT)")
	EnvStringVar(fs, &c.files.Key, "key", "KVD_KEY", "private key for --cert (KVD_KEY)")
	EnvStringVar(fs, &c.files.ServerName, "server-name", "KVD_SERVER_NAME",
		"name to verify in server certificates instead of the address (KVD_SERVER_NAME)")
	fs.BoolVar(&c.requireTLS, "require-tls", false, "refuse to send requests or read values over unencrypted connections")
	fs.BoolVar(&c.plainReads, "allow-plaintext-reads", false,
		"allow unencrypted reads over the RDMA and TCP transports despite --require-tls")
	EnvStringVar(fs, &c.tokenFile, "token-file", "KVD_TOKEN_FILE",
		"file containing the access token (KVD_TOKEN_FILE; or set KVD_TOKEN)")
	fs.BoolVar(&c.plainToken, "allow-plaintext-token", false, "allow sending the token to other hosts without TLS")
	c.token = os.Getenv("KVD_TOKEN")
}

// NamesCluster reports whether the --endpoints flag in fs, its variable or c refer to a cluster.
// Credentials without endpoints are a mistake, which must not send a writer around the cluster.
func NamesCluster(fs *pflag.FlagSet, c *Credentials) bool {
	return fs.Changed("endpoints") || os.Getenv("KVD_ENDPOINTS") != "" || c.Given()
}

// Given reports whether a flag or variable has set a token or asked for TLS.
func (c *Credentials) Given() bool {
	return c.token != "" || c.tokenFile != "" || c.tls || c.requireTLS || c.files != (kvd.TLSFiles{})
}

// Load reads the TLS files and warns about insecure file modes. A token file overrides KVD_TOKEN.
func (c *Credentials) Load(log *slog.Logger) error {
	if c.tokenFile != "" {
		c.token = ""
	}
	for _, file := range []string{c.tokenFile, c.files.Key} {
		if why := core.SecretFileWarning(file); file != "" && why != "" {
			log.Warn(why)
		}
	}
	if !c.tls && c.files == (kvd.TLSFiles{}) {
		if c.requireTLS {
			return ErrTLSRequired
		}
		return nil
	}
	var err error
	c.loaded, err = core.LoadTLS(c.files)
	return err
}

// Apply copies the loaded credentials to cfg.
func (c *Credentials) Apply(cfg *core.Config) {
	cfg.TLS = c.loaded
	cfg.CAFile = c.files.CA
	cfg.RequireTLS = c.requireTLS
	cfg.AllowPlaintextReads = c.plainReads
	cfg.Token = c.token
	cfg.TokenFile = c.tokenFile
	cfg.AllowPlaintextToken = c.plainToken
}
