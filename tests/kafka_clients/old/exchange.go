// Sends a record with sarama, reads it in a group, commits, and prints its value.
// Arguments: the address, the topic, the mechanism, the password, and a version of Kafka or "default".
package main

import (
	"context"
	"fmt"
	"os"
	"time"

	"github.com/IBM/sarama"
	"github.com/xdg-go/scram"
)

type scramClient struct{ *scram.ClientConversation }

func (c *scramClient) Begin(user, password, authorizationID string) error {
	client, err := scram.SHA512.NewClient(user, password, authorizationID)
	check(err)
	c.ClientConversation = client.NewConversation()
	return nil
}

type printer struct{}

func (printer) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		session.MarkMessage(record, "")
		session.Commit()
		fmt.Println(string(record.Value))
		os.Exit(0)
	}
	return nil
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func main() {
	addresses := []string{os.Args[1]}
	topic := os.Args[2]
	config := sarama.NewConfig()
	config.Net.SASL.Enable = true
	config.Net.SASL.Mechanism = sarama.SASLMechanism(os.Args[3])
	config.Net.SASL.User = "alice"
	config.Net.SASL.Password = os.Args[4]
	config.Net.SASL.SCRAMClientGeneratorFunc = func() sarama.SCRAMClient { return &scramClient{} }
	config.Producer.Return.Successes = true
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	if os.Args[5] != "default" {
		version, err := sarama.ParseKafkaVersion(os.Args[5])
		check(err)
		config.Version = version
		if !version.IsAtLeast(sarama.V1_0_0_0) { // otherwise sarama itself refuses to log in
			config.Net.SASL.Version = sarama.SASLHandshakeV0
		}
	}

	producer, err := sarama.NewSyncProducer(addresses, config)
	check(err)
	_, _, err = producer.SendMessage(&sarama.ProducerMessage{Topic: topic, Value: sarama.StringEncoder("hello")})
	check(err)

	group, err := sarama.NewConsumerGroup(addresses, topic, config)
	check(err)
	limited, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	check(group.Consume(limited, []string{topic}, printer{}))
}
