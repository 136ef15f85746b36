// Package conformance links the network specs of Kubernetes into a test program. The specs of other areas, which take
// much longer to compile, stay out.
package conformance

import (
	"flag"
	"fmt"
	"os"
	"testing"

	"github.com/onsi/ginkgo/v2"
	"github.com/onsi/gomega"
	"k8s.io/kubernetes/test/e2e/framework"
	"k8s.io/kubernetes/test/utils/image"

	_ "k8s.io/kubernetes/test/e2e/framework/debug/init" // logs events and Pods after a failure
	_ "k8s.io/kubernetes/test/e2e/network"
)

func TestMain(m *testing.M) {
	printImage := flag.Bool("print-agnhost-image", false, "Print the name of the image that the specs run, and exit.")
	framework.RegisterCommonFlags(flag.CommandLine)
	framework.RegisterClusterFlags(flag.CommandLine)
	flag.Parse()

	if *printImage {
		fmt.Println(image.GetE2EImage(image.Agnhost))
		return
	}

	framework.AfterReadingAllFlags(&framework.TestContext)
	framework.TestContext.IPFamily = "ipv4"
	os.Exit(m.Run())
}

func TestLoadBalancers(t *testing.T) {
	gomega.RegisterFailHandler(framework.Fail)
	suite, reporter := framework.CreateGinkgoConfig()
	ginkgo.RunSpecs(t, "Load balancers", suite, reporter)
}
