"""The SDK's producer.

Producer.send ─► TopicQueues ─► PartitionQueue ─► Log.submit_batch
  takes space     chooses the     fills batches,      │
  (BufferPool)    partition       sends them again    │ result
                                                      ▼
Sent, or DeliveryError ◄── Delivery ◄────────── BatchResult, and the space is released
"""
