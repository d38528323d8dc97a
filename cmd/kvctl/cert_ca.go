package main

import (
	"encoding/pem"
	"path/filepath"
	"slices"

	"github.com/spf13/cobra"

	"github.com/kvd-io/kvd/internal/base/pki"
)

// newCA returns the command that replaces the CA. Meanwhile, ca.crt has several certificates, of which the first
// belongs to ca.key.
func (c *certSettings) newCA() *cobra.Command {
	var prune bool
	cmd := &cobra.Command{
		Use:   "ca",
		Short: "Replace the CA",
		Long: `Replace the CA in three steps. After each step, copy the changed files to all
nodes and clients.

  1. Run this command with --renew, which adds a new CA to each ca.crt.
  2. Renew all certificates. The new CA signs the renewed certificates.
  3. Run this command with --prune, which removes the earlier CAs.`,
		Example: `  kvctl cert ca --renew
  kvctl cert ca --prune`,
		Args: exactArgs(),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if c.renew == prune {
				return usagef("expected either --renew or --prune")
			}
			change := c.renewCA
			if prune {
				change = c.pruneCAs
			}
			if err := change(); err != nil {
				return err
			}
			result := map[string]string{"file": c.caFile()}
			return c.printResult(cmd, result, "updated %s; copy it to all nodes and clients", c.caFile())
		},
	}
	cmd.Flags().StringVar(&c.dir, "dir", "certs", "directory that holds the CA")
	cmd.Flags().BoolVar(&c.renew, "renew", false, "create a new CA, and trust it as well as the earlier ones")
	cmd.Flags().BoolVar(&prune, "prune", false, "trust only the newest CA")
	return cmd
}

func (c *certSettings) caFile() string { return filepath.Join(c.dir, pki.CAFile) }

// renewCA does not need the previous key, so it can be repeated after a failure, or after the loss of that key.
func (c *certSettings) renewCA() error {
	earlier, err := pki.ReadPEM(c.caFile())
	if err != nil {
		return errNoCA(err)
	}
	ca, err := pki.NewCA()
	if err != nil {
		return err
	}
	if err := c.writeCAFiles(slices.Concat(ca.Cert, earlier)); err != nil {
		return err
	}
	return writeCredential(filepath.Join(c.dir, caKeyFile), ca.Key)
}

func (c *certSettings) pruneCAs() error {
	newest, err := readCertificate(c.caFile())
	if err != nil {
		return errNoCA(err)
	}
	dirs, err := c.issuedDirs()
	if err != nil {
		return err
	}
	for _, dir := range dirs {
		cert, err := readCertificate(filepath.Join(dir, pki.CertFile))
		if err != nil {
			return err
		}
		if cert.CheckSignatureFrom(newest) != nil {
			return usagef("the certificate in %s still needs an earlier CA; renew it, or delete that directory", dir)
		}
	}
	return c.writeCAFiles(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: newest.Raw}))
}

// writeCAFiles replaces ca.crt and its copy beside each certificate.
func (c *certSettings) writeCAFiles(certs []byte) error {
	dirs, err := c.issuedDirs()
	if err != nil {
		return err
	}
	for _, dir := range append(dirs, c.dir) {
		if err := writeCredential(filepath.Join(dir, pki.CAFile), certs); err != nil {
			return err
		}
	}
	return nil
}

func errNoCA(cause error) error {
	return usagef("load CA: %w; set --dir to the directory that kvctl cert node created", cause)
}
