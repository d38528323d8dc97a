package main

import (
	"crypto/tls"
	"io"
	"log/slog"
	"os"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/client"
	"github.com/kvd-io/kvd/client/diag"
)

// credentials holds the TLS and token flags.
type credentials struct {
	tls        bool
	files      client.TLSFiles
	requireTLS bool
	plainReads bool

	tokenFile  string
	token      string // from KVD_TOKEN
	plainToken bool

	loaded   *tls.Config  // set by load
	warnings *slog.Logger // set by load
}

func (c *credentials) addFlags(fs *pflag.FlagSet) {
	fs.BoolVar(&c.tls, "tls", os.Getenv("KVD_TLS") == "1", "use TLS and verify servers with the system CAs (or set KVD_TLS=1)")
	fs.StringVar(&c.files.CA, "ca", os.Getenv("KVD_CA"), "use TLS with this PEM CA bundle (KVD_CA)")
	fs.StringVar(&c.files.Cert, "cert", os.Getenv("KVD_CERT"), "use TLS with this client certificate (KVD_CERT)")
	fs.StringVar(&c.files.Key, "key", os.Getenv("KVD_KEY"), "private key for --cert (KVD_KEY)")
	fs.StringVar(&c.files.ServerName, "server-name", os.Getenv("KVD_SERVER_NAME"), "name to verify in server certificates instead of the address (KVD_SERVER_NAME)")
	fs.BoolVar(&c.requireTLS, "require-tls", false, "refuse to send requests or read values over unencrypted connections")
	fs.BoolVar(&c.plainReads, "allow-plaintext-reads", false, "allow unencrypted reads over the RDMA and TCP transports despite --require-tls")
	fs.StringVar(&c.tokenFile, "token-file", os.Getenv("KVD_TOKEN_FILE"), "file containing the access token (KVD_TOKEN_FILE; or set KVD_TOKEN)")
	fs.BoolVar(&c.plainToken, "allow-plaintext-token", false, "allow sending the token to other hosts without TLS")
	c.token = os.Getenv("KVD_TOKEN")
}

// load reads the TLS files and warns about insecure file modes. A token file overrides KVD_TOKEN.
func (c *credentials) load(warn io.Writer) error {
	c.warnings = newWarningLogger(warn)
	if c.tokenFile != "" {
		c.token = ""
	}
	for _, file := range []string{c.tokenFile, c.files.Key} {
		if why := diag.SecretFileWarning(file); file != "" && why != "" {
			c.warnings.Warn(why)
		}
	}
	if !c.tls && c.files == (client.TLSFiles{}) {
		if c.requireTLS {
			return usagef("--require-tls requires --tls or --ca")
		}
		return nil
	}
	var err error
	c.loaded, err = client.LoadTLS(c.files)
	return err
}

func (c *credentials) apply(cfg *client.Config) {
	cfg.TLS = c.loaded
	cfg.RequireTLS = c.requireTLS
	cfg.AllowPlaintextReads = c.plainReads
	cfg.Token = c.token
	cfg.TokenFile = c.tokenFile
	cfg.AllowPlaintextToken = c.plainToken
}
