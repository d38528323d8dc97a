package main

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/cmd/internal/cliflags"
	"github.com/kvd-io/kvd/internal/base/fileperm"
	"github.com/kvd-io/kvd/internal/base/parse"
	"github.com/kvd-io/kvd/internal/base/pki"
	"github.com/kvd-io/kvd/internal/base/terminal"
	"github.com/kvd-io/kvd/internal/sdk/admin"
)

const caKeyFile = "ca.key"

// certSettings holds the flags of "kvctl cert".
type certSettings struct {
	*settings
	dir, expires string
	renew        bool
}

func newCert(s *settings) *cobra.Command {
	c := &certSettings{settings: s}
	cmd := &cobra.Command{
		Use:   "cert",
		Short: "Create node and client certificates",
		Long: `Create certificates without contacting a cluster. Creating the first node
certificate also creates a CA and a root token in --dir. Keep the file ca.key
private: it is needed only to issue certificates.`,
		Args: cliflags.UnknownCommand,
		RunE: cliflags.RequireCommand,
	}
	var name string
	node := &cobra.Command{
		Use:   "node HOST...",
		Short: "Create the credentials of one or more nodes",
		Long: `Create a directory for kvd start --credentials. List every DNS name and IP
address that appears in --advertise, in --join or in a client's endpoints. For
example, if clients reach the node kvd1 at 10.0.0.1, list both.

--renew keeps the certificate's hosts, and adds the hosts that you list. To
remove a host, delete the certificate's subdirectory and create the certificate
again.`,
		Example: `  kvctl cert node kvd1 kvd2 kvd3
  kvctl cert node '*.kvd.example.com'
  kvctl cert node 10.0.0.4 --name kvd4
  kvctl cert node --renew`,
		RunE: func(cmd *cobra.Command, args []string) error {
			hosts, err := parse.Words(strings.Join(args, " "))
			if err != nil {
				return usagef("HOST: %w", err)
			}
			if c.renew {
				current, err := certHosts(filepath.Join(c.dir, name, pki.CertFile))
				if err != nil {
					return usagef("read the certificate to renew: %w; check --dir and --name", err)
				}
				hosts = slices.Compact(slices.Sorted(slices.Values(append(current, hosts...))))
			}
			if len(hosts) == 0 {
				return usagef("expected at least one HOST")
			}
			return c.issue(cmd, name, hosts)
		},
	}
	node.Flags().StringVar(&name, "name", "node", "name of the certificate and of its subdirectory")
	client := &cobra.Command{
		Use:   "client NAME",
		Short: "Create a client certificate",
		Long: `Create a client certificate. Only nodes that were started with --tls-client-ca
require client certificates.`,
		Example: `  kvctl cert client alice --expires 30d`,
		Args:    exactArgs("NAME"),
		RunE:    func(cmd *cobra.Command, args []string) error { return c.issue(cmd, args[0], nil) },
	}
	for _, sub := range []*cobra.Command{node, client} {
		sub.Flags().StringVar(&c.dir, "dir", "certs",
			"directory that holds the CA; each certificate is written to a subdirectory of it")
		sub.Flags().StringVar(&c.expires, "expires", "365d", "certificate lifetime, such as 12h or 30d")
		sub.Flags().BoolVar(&c.renew, "renew", false, "replace an existing certificate")
		cmd.AddCommand(sub)
	}
	cmd.AddCommand(c.newCA())
	return cmd
}

// readCertificate returns the first certificate in a file.
func readCertificate(path string) (*x509.Certificate, error) {
	data, err := pki.ReadPEM(path)
	if err != nil {
		return nil, err
	}
	block, _ := pem.Decode(data)
	if block == nil {
		return nil, fmt.Errorf("%s is not in PEM format", path)
	}
	cert, err := x509.ParseCertificate(block.Bytes)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return cert, nil
}

// issuedDirs returns the subdirectories of --dir that have a certificate.
func (c *certSettings) issuedDirs() (dirs []string, _ error) {
	certs, err := fs.Glob(os.DirFS(filepath.Clean(c.dir)), "*/"+pki.CertFile)
	for _, cert := range certs {
		dirs = append(dirs, filepath.Join(c.dir, filepath.Dir(cert)))
	}
	return dirs, err
}

// certHosts returns the DNS names and IP addresses of the node certificate at path.
func certHosts(path string) ([]string, error) {
	cert, err := readCertificate(path)
	if err != nil {
		return nil, err
	}
	hosts := cert.DNSNames
	for _, ip := range cert.IPAddresses {
		hosts = append(hosts, ip.String())
	}
	if len(hosts) == 0 {
		return nil, fmt.Errorf("%s is a client certificate, not a node certificate", path)
	}
	return hosts, nil
}

// issue writes a node's credentials, or a client's if hosts is empty. It writes no files if an
// argument is invalid.
func (c *certSettings) issue(cmd *cobra.Command, name string, hosts []string) error {
	out := filepath.Join(c.dir, name)
	lifetime, err := parseLifetime(c.expires)
	switch _, statErr := os.Stat(out); {
	case err != nil:
		return err
	case lifetime == 0:
		return usagef("--expires must not be empty")
	case name != filepath.Base(name) || name == "." || !filepath.IsLocal(name):
		return usagef("invalid certificate name %q: must be usable as a directory name", name)
	case statErr == nil && !c.renew:
		return usagef("%s already exists; choose another name, or pass --renew to replace it", out)
	}
	if _, err := os.Stat(filepath.Join(out, pki.RootTokenFile)); err == nil && len(hosts) == 0 {
		return usagef("%s holds a node's credentials; choose another name for the client", out)
	}
	files := map[string][]byte{} // contents of the files to write, by path
	ca, err := c.loadCA(files, len(hosts) > 0 && !c.renew)
	if err != nil {
		return err
	}
	pair, err := pki.Issue(ca, name, lifetime, hosts...)
	if err != nil {
		return usagef("%w", err)
	}
	files[filepath.Join(out, pki.CAFile)] = ca.Cert
	files[filepath.Join(out, pki.CertFile)] = pair.Cert
	files[filepath.Join(out, pki.KeyFile)] = pair.Key
	if len(hosts) > 0 {
		if files[filepath.Join(out, pki.RootTokenFile)], err = c.loadRootToken(files); err != nil {
			return err
		}
	}
	for path, data := range files {
		if err := writeCredential(path, data); err != nil {
			return err
		}
	}
	return c.report(cmd, out, time.Now().Add(lifetime), len(hosts) > 0)
}

// loadCA reads the CA from --dir. If there is none and create is true, it generates a CA and adds
// it to the files map, which the caller writes to disk.
func (c *certSettings) loadCA(files map[string][]byte, create bool) (pki.KeyPair, error) {
	certPath := filepath.Join(c.dir, pki.CAFile)
	keyPath := filepath.Join(c.dir, caKeyFile)
	cert, certErr := pki.ReadPEM(certPath)
	key, keyErr := pki.ReadPEM(keyPath)
	if create && errors.Is(certErr, fs.ErrNotExist) && errors.Is(keyErr, fs.ErrNotExist) {
		ca, err := pki.NewCA()
		files[certPath], files[keyPath] = ca.Cert, ca.Key
		return ca, err
	}
	if err := cmp.Or(certErr, keyErr); err != nil {
		return pki.KeyPair{}, errNoCA(err)
	}
	return pki.KeyPair{Cert: cert, Key: key}, nil
}

// loadRootToken reads the root token from --dir. If there is none, it generates a token and adds it
// to the files map, which the caller writes to disk.
func (c *certSettings) loadRootToken(files map[string][]byte) ([]byte, error) {
	path := filepath.Join(c.dir, pki.RootTokenFile)
	token, err := parse.ReadText(path)
	if errors.Is(err, fs.ErrNotExist) {
		token = []byte(admin.NewRootToken() + "\n")
		files[path] = token
	} else if err != nil {
		return nil, err
	}
	return token, c.checkRootTokenCopies(token)
}

// checkRootTokenCopies fails if a node's subdirectory has another root token. One of the two has then
// been replaced, and nothing says which.
func (c *certSettings) checkRootTokenCopies(token []byte) error {
	dirs, err := c.issuedDirs()
	if err != nil {
		return err
	}
	for _, dir := range dirs {
		path := filepath.Join(dir, pki.RootTokenFile)
		other, err := parse.ReadText(path)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return err
		}
		if !bytes.Equal(bytes.TrimSpace(other), bytes.TrimSpace(token)) {
			return usagef("%s and %s do not hold the same root token; copy the current one to both, "+
				"or delete both to get a new one", filepath.Join(c.dir, pki.RootTokenFile), path)
		}
	}
	return nil
}

// writeCredential replaces a file atomically, because a running node may reload it at any time.
// Only certificates can be readable by other users.
func writeCredential(path string, data []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	write := func(f *os.File) error {
		_, err := f.Write(data)
		return err
	}
	if filepath.Ext(path) == ".crt" {
		return writeFile(path, write)
	}
	return writeFileWith(path, fileperm.Private(), write)
}

func (c *certSettings) report(cmd *cobra.Command, dir string, expires time.Time, node bool) error {
	usage := terminal.Multiline{fmt.Sprintf("  client:    export KVD_CA=%s KVD_CERT=%s KVD_KEY=%s",
		filepath.Join(dir, pki.CAFile), filepath.Join(dir, pki.CertFile), filepath.Join(dir, pki.KeyFile))}
	if node {
		usage = terminal.Multiline{
			fmt.Sprintf("  nodes:     kvd start --credentials %s ...", dir),
			fmt.Sprintf("  operator:  export KVD_CA=%s KVD_TOKEN_FILE=%s",
				filepath.Join(c.dir, pki.CAFile), filepath.Join(c.dir, pki.RootTokenFile)),
		}
	}
	result := map[string]string{"directory": dir, "expires": expires.Format(time.RFC3339)}
	return c.printResult(cmd, result, "created %s, valid until %s\n%s", dir, expires.Format(time.DateOnly), usage)
}
