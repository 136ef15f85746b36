// Command dns is the cluster DNS of the specs. It answers SERVICE.NAMESPACE.svc.cluster.local with the Service's IPv4
// cluster IP, and reads the Services with the credentials in KUBECONFIG.
package main

import (
	"context"
	"log"
	"net"
	"net/netip"
	"os"
	"strings"

	"golang.org/x/net/dns/dnsmessage"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	corev1 "k8s.io/client-go/kubernetes/typed/core/v1"
	"k8s.io/client-go/tools/clientcmd"
)

func main() {
	config, err := clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG"))
	if err != nil {
		log.Fatal(err)
	}
	client := corev1.NewForConfigOrDie(config)
	socket, err := net.ListenPacket("udp4", ":53")
	if err != nil {
		log.Fatal(err)
	}

	packet := make([]byte, 1500)
	for {
		length, peer, err := socket.ReadFrom(packet)
		if err != nil {
			log.Fatal(err)
		}
		var query dnsmessage.Message
		if query.Unpack(packet[:length]) != nil || len(query.Questions) != 1 {
			continue
		}
		response, err := answerQuery(client, query).Pack()
		if err == nil {
			_, err = socket.WriteTo(response, peer)
		}
		if err != nil {
			log.Print(err)
		}
	}
}

func answerQuery(client corev1.ServicesGetter, query dnsmessage.Message) *dnsmessage.Message {
	question := query.Questions[0]
	response := &dnsmessage.Message{
		Header:    dnsmessage.Header{ID: query.ID, Response: true, Authoritative: true},
		Questions: query.Questions,
	}

	address, err := findClusterIP(client, question.Name.String())
	if err != nil {
		log.Printf("%s: %v", question.Name, err)
		response.RCode = dnsmessage.RCodeNameError
	} else if question.Type == dnsmessage.TypeA && address.Is4() {
		response.Answers = []dnsmessage.Resource{{
			Header: dnsmessage.ResourceHeader{Name: question.Name, Class: question.Class},
			Body:   &dnsmessage.AResource{A: address.As4()},
		}}
	}
	return response
}

func findClusterIP(client corev1.ServicesGetter, host string) (netip.Addr, error) {
	name, namespace, _ := strings.Cut(strings.TrimSuffix(host, ".svc.cluster.local."), ".")
	service, err := client.Services(namespace).Get(context.Background(), name, metav1.GetOptions{})
	if err != nil {
		return netip.Addr{}, err
	}
	return netip.ParseAddr(service.Spec.ClusterIP)
}
