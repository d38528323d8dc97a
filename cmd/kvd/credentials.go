package main

import (
	"os"
	"path/filepath"

	"github.com/spf13/pflag"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/pki"
	"github.com/kvd-io/kvd/server"
)

// applyCredentials points each unset TLS and token flag at the matching file in the --credentials
// directory.
func applyCredentials(fs *pflag.FlagSet) error {
	dir, _ := fs.GetString("credentials")
	if dir == "" {
		return nil
	}
	if !fs.Changed("auth") {
		_ = fs.Set("auth", string(server.AuthTokens)) // a string flag accepts any value
	}
	files := [][2]string{{"tls-cert", pki.CertFile}, {"tls-key", pki.KeyFile}, {"tls-peer-ca", pki.CAFile}}
	if mode, _ := fs.GetString("auth"); mode == string(server.AuthTokens) {
		files = append(files, [2]string{"auth-root-token-file", pki.RootTokenFile})
	}
	for _, f := range files {
		flag := f[0]
		path := filepath.Join(dir, f[1])
		if fs.Changed(flag) {
			continue
		}
		if _, err := os.Stat(path); err != nil {
			return cliflags.Usagef("--credentials: %w; use a directory that kvctl cert node created, "+
				"such as certs/node, or set --%s", err, flag)
		}
		_ = fs.Set(flag, path)
	}
	return nil
}
