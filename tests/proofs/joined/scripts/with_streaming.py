"""Transformers' Trainer on a stream with a shuffle buffer. A stream has no length, so the steps are fixed."""

import tiny
import transformers
from datasets import load_dataset

tokenizer = transformers.AutoTokenizer.from_pretrained("model")
model = transformers.AutoModelForCausalLM.from_pretrained("model")
data = load_dataset("data", streaming=True).map(lambda rows: tokenizer(rows["text"]), batched=True)
trainer = transformers.Trainer(
    model,
    transformers.TrainingArguments("out", max_steps=tiny.EPOCHS * tiny.SAMPLES // 4, per_device_train_batch_size=4),
    transformers.DataCollatorForLanguageModeling(tokenizer, mlm=False),
    train_dataset=data["train"].shuffle(seed=42, buffer_size=32),
    eval_dataset=data["test"],
)
trainer.train()
print(trainer.evaluate())
tiny.show(model.state_dict())
