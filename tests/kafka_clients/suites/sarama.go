// Points sarama's functional tests at the one broker in $BROKER, without Docker and Toxiproxy.

package sarama

import (
	"context"
	"log"
	"net"
	"os"
	"strings"
	"testing"
	"time"
)

func TestMain(m *testing.M) {
	Logger = log.Default()
	FunctionalTestEnv = &testEnvironment{
		KafkaBrokerAddrs: []string{os.Getenv("BROKER")},
		KafkaVersion:     os.Getenv("KAFKA_VERSION"),
		UsingExisting:    true,
	}
	for _, topic := range testTopicDetails {
		topic.ReplicationFactor = 1
	}
	if err := prepareTestTopics(context.Background(), FunctionalTestEnv); err != nil {
		log.Fatal(err)
	}
	m.Run()
}

func resetProxies(testing.TB) {}

// The tests of producing expect the latency that Toxiproxy would add.
func NewFunctionalTestConfig() *Config {
	config := ownNewFunctionalTestConfig()
	config.Net.Proxy.Enable = strings.Contains(strings.Join(os.Args, " "), "TestFuncProducing")
	config.Net.Proxy.Dialer = delayed{}
	return config
}

type delayed struct{ net.Conn }

func (delayed) Dial(network, address string) (net.Conn, error) {
	conn, err := net.Dial(network, address)
	if err != nil {
		return nil, err
	}
	return delayed{conn}, nil
}

func (d delayed) Write(data []byte) (int, error) {
	time.Sleep(10 * time.Millisecond)
	return d.Conn.Write(data)
}
