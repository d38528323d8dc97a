// Package deploy tests the release artifacts and the files in deploy/. Run it with make
// test-deploy.
//
// Containers run under runc on a bridge. The tests take the place of the Docker engine: they translate
// Compose services to runc configurations. Names resolve through a shared /etc/hosts. Package kubernetes
// tests the chart.
package deploy
