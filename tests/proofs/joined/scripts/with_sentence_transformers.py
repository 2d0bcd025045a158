"""Pairs with in-batch negatives, and the batch sampler that is recommended for them."""

import tiny
from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer.losses import MultipleNegativesRankingLoss

rows = [{"anchor": f"w{i}", "positive": " ".join("abcdefghij"[int(d)] for d in str(i))} for i in range(tiny.SAMPLES)]
model = SentenceTransformer("model", device="cpu")
arguments = SentenceTransformerTrainingArguments(
    "out",
    num_train_epochs=tiny.EPOCHS,
    per_device_train_batch_size=4,
    batch_sampler="no_duplicates",
    eval_strategy="epoch",
    report_to="none",
)
data = {"train_dataset": Dataset.from_list(rows), "eval_dataset": Dataset.from_list(rows[:16])}
SentenceTransformerTrainer(model, arguments, loss=MultipleNegativesRankingLoss(model), **data).train()
tiny.show(model.state_dict())
