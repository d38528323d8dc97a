// Package storeenv finds the endpoint of the object store that a process's environment names.
//
// A URL such as s3://bucket/key does not say which service has the bucket. The client of a cluster uses
// this package to check that it means the same service as the nodes, without linking the providers' SDKs.
package storeenv

import (
	"cmp"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"gopkg.in/ini.v1"
)

// An Env returns the value of an environment variable, like [os.Getenv]. The Python package passes its
// agent only the variables that are listed in _agent.py.
type Env func(name string) string

// Endpoint returns the URL of the service that the environment names for a URL scheme, or "" if it names none.
func (e Env) Endpoint(scheme string) string {
	switch scheme {
	case "s3":
		return e.s3Endpoint()
	case "gs":
		return withScheme(strings.TrimSuffix(e("STORAGE_EMULATOR_HOST"), "/"))
	case "az":
		return e.Azure().URL()
	case "hf":
		return e("HF_ENDPOINT")
	}
	return ""
}

// s3Endpoint follows https://docs.aws.amazon.com/sdkref/latest/guide/feature-ss-endpoints.html.
func (e Env) s3Endpoint() string {
	file := e.awsConfig()
	name := cmp.Or(e("AWS_PROFILE"), e("AWS_DEFAULT_PROFILE"), "default")
	section := "profile " + name
	if name == "default" && !file.HasSection(section) {
		section = name
	}
	profile := file.Section(section).KeysHash()
	ignore := cmp.Or(e("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS"), profile["ignore_configured_endpoint_urls"])
	if strings.EqualFold(ignore, "true") {
		return ""
	}
	configured := profile["endpoint_url"]
	for _, setting := range file.Section("services " + profile["services"]).Key("s3").NestedValues() {
		if key, value, _ := strings.Cut(setting, "="); strings.TrimSpace(key) == "endpoint_url" {
			configured = strings.TrimSpace(value)
		}
	}
	return cmp.Or(e("AWS_ENDPOINT_URL_S3"), e("AWS_ENDPOINT_URL"), configured)
}

// awsConfig returns the configuration file of the AWS CLI. One that cannot be read is empty, because the
// client of a cluster needs none.
func (e Env) awsConfig() *ini.File {
	text, _ := os.ReadFile(cmp.Or(e("AWS_CONFIG_FILE"), filepath.Join("/", e("HOME"), ".aws", "config")))
	file, err := ini.LoadSources(ini.LoadOptions{AllowNestedValues: true, SkipUnrecognizableLines: true}, text)
	if err != nil {
		return ini.Empty()
	}
	return file
}

func withScheme(endpoint string) string {
	if endpoint == "" || strings.Contains(endpoint, "://") {
		return endpoint
	}
	return "http://" + endpoint
}

var (
	publicHosts  = map[string]string{"s3": "s3.amazonaws.com", "gs": "storage.googleapis.com", "hf": "huggingface.co"}
	defaultPorts = map[string]string{"http": ":80", "https": ":443"}
	// amazonHost matches the regional, FIPS, accelerated, dual-stack and VPC endpoints of Amazon S3.
	amazonHost = regexp.MustCompile(
		`(^|\.)s3(-fips|-accelerate)?(\.dualstack)?([.-][a-z]{2}(-[a-z]+)+-\d)?(\.vpce)?\.amazonaws\.com(\.cn)?$`)
)

// Canonical returns the form in which the endpoints for a URL scheme are compared and shown: a host and
// a path, without credentials. An empty endpoint stands for the provider's public service.
func Canonical(scheme, endpoint string) string {
	u, err := url.Parse(withScheme(endpoint))
	if err != nil {
		return "an invalid endpoint" // its text may contain a secret
	}
	host := strings.TrimSuffix(strings.ToLower(u.Host), defaultPorts[u.Scheme])
	if endpoint == "" || (scheme == "s3" && amazonHost.MatchString(host)) {
		return publicHosts[scheme]
	}
	return host + strings.TrimRight(u.Path, "/")
}
